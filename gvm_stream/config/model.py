"""The keys of the [model] section with their defaults, bounds and meanings."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from gvm_stream.config.section import Section
from gvm_stream.models.files import with_revision
from gvm_stream.models.quantization import Quantization, stored_quantization


class ModelSection(Section, frozen=True, dict=True, kw_only=True, forbid_unknown_fields=True):
    path: Annotated[str, Meta(min_length=1)]
    """Folder or hub name of a causal language model, or of an adapter for one. The directory of a run stands for its
    newest checkpoint."""
    dtype: Literal["auto", "float32", "bfloat16", "float16"] = "auto"
    """Data type in which producers and learner compute. The learner keeps its own weights in float32. auto: bfloat16 if
    the learner runs on GPUs of compute capability 8.0 or more; from 7.0, as on a T4, float16 with a loss scale, unless
    the model is known to overflow in it; else float32. Processes on other hosts follow the learner."""
    revision: str = ""
    """Commit, tag or branch of a hub model. Empty: its main branch."""
    quantization: Quantization = ""
    """4-bit format of bitsandbytes for the frozen linear layers under a LoRA adapter (QLoRA). -double also quantises
    their scales. Empty: as the checkpoint has them."""

    @property
    def source(self) -> str:
        """The model with its revision, as the functions that load it take it."""
        return with_revision(self.path, self.revision)

    @property
    def quantized(self) -> str:
        """The quantization in effect: that of the checkpoint, or else `quantization`. This reads config.json."""
        return stored_quantization(self.source) or self.quantization
