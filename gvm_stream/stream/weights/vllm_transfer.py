"""Loads the learner's weights into vLLM, as a weight-transfer backend of vLLM named `gvm`.

vLLM finds the backend by the entry point `vllm.general_plugins`, in every worker process and also in an external `vllm
serve`. An update names a safetensors file. A worker that sees the file maps it into memory; any other worker first
gets it from the learner's weight server, through the cache of its host. A file with a handle names weights on the
learner's GPU (`gpu_handle.py`).
"""

from __future__ import annotations

import atexit
import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, TypeVar

import torch
import trio
from torch import Tensor, nn
from vllm.config import VllmConfig
from vllm.config.weight_transfer import WeightTransferConfig
from vllm.distributed.parallel_state import get_pp_group, get_tp_group
from vllm.distributed.weight_transfer.base import WeightTransferEngine, WeightTransferInitInfo, WeightTransferUpdateInfo
from vllm.distributed.weight_transfer.factory import WeightTransferEngineFactory
from vllm.model_executor.model_loader.reload import finalize_layerwise_reload, initialize_layerwise_reload

from gvm_stream.config import StreamSection
from gvm_stream.errors import WeightsError
from gvm_stream.stream.protocol.messages import WeightsInfo
from gvm_stream.stream.weights.causal_lm import mapped
from gvm_stream.stream.weights.gpu_handle import GpuHandle, handle_in, tensors_on_gpu
from gvm_stream.stream.weights.source import WeightsSource
from gvm_stream.stream.weights.vllm_adapter import AdapterFolder

T = TypeVar("T")

BACKEND = "gvm"
STILL_LOADED = "the weights from before are still loaded"
"""Part of the message of every `WeightsError` here, by which the caller knows it if vLLM has changed its type."""


@contextmanager
def _skipping_modules() -> Iterator[None]:
    """Keep vLLM from warning of each module that gets no weights, as unchanged ones do not."""

    def wanted(record: logging.LogRecord) -> bool:
        return "Failed to load weights" not in str(record.msg)

    logger = logging.getLogger(finalize_layerwise_reload.__module__)
    logger.addFilter(wanted)
    try:
        yield
    finally:
        logger.removeFilter(wanted)


@dataclass
class NoInit(WeightTransferInitInfo):
    """This backend needs no initialisation."""


@dataclass
class Update(WeightTransferUpdateInfo):
    """The fields of `stream.protocol.messages.WeightsInfo`, and the keys for the weight server."""

    version: int
    path: str
    size: int
    checksum: str
    address: str = ""
    keys: str = ""
    """Folder with keys on the worker's host, as in `stream.keys`."""
    allow_plaintext: bool = False
    cache: str = ""
    """`producer.weights_cache`."""
    adapter_folder: str = ""
    """If the file is an adapter, the folder on the worker's host from which vLLM loads it."""


class GvmTransfer(WeightTransferEngine[NoInit, Update]):
    """Updates the weights of a vLLM worker. The whole update happens in `update_weights`, so the model is usable before
    and after this call.

    Only modules with a changed tensor are loaded. The file with the loaded weights stays mapped into memory, to compare
    new weights with it and to restore its weights if loading fails.
    """

    init_info_cls = NoInit
    update_info_cls = Update

    def __init__(
        self, config: WeightTransferConfig, vllm_config: VllmConfig, device: torch.device, model: nn.Module
    ) -> None:
        super().__init__(config, vllm_config, device, model)
        self._workers = vllm_config.parallel_config.world_size
        """Number of workers among which this copy of the model is divided."""
        self._in_force: dict[str, Tensor] = {}
        """The loaded weights, memory-mapped; empty while the model has those of its checkpoint, or of a handle."""
        self._adapter = AdapterFolder()

    def init_transfer_engine(self, init_info: NoInit) -> None:
        pass

    def start_weight_update(self) -> None:
        pass

    def finish_weight_update(self) -> None:
        pass

    def update_weights(self, update_info: dict[str, object]) -> None:
        self.receive_weights(self.parse_update_info(update_info))
        if self.device.type != "cpu":
            torch.accelerator.synchronize(self.device)

    def receive_weights(self, update_info: Update) -> None:
        """Load the weights. Raise `WeightsError` if that fails and the model has its previous weights. After any other
        error the model is not usable.

        If the model is divided among several workers, all of them load the weights or none does.
        """
        if update_info.adapter_folder:
            self._receive_adapter(update_info)
            return
        if handle := handle_in(Path(update_info.path)):
            self._receive_on_gpu(handle, Path(update_info.path).parent)
            return
        where = f"the weights of version {update_info.version} in {update_info.path}"
        new: dict[str, Tensor] = {}
        problem = ""
        try:
            new = weights_of(update_info)
            if self._in_force:
                check_alike(self._in_force, new, where)
        except WeightsError as error:
            problem = str(error)
        if problem := self._first_of_all_workers(problem):
            self._refuse(problem)
            return
        try:
            self._load(new, changed_modules(self._in_force, new))
        except Exception as error:
            if not self._in_force:
                raise
            finalize_layerwise_reload(self.model, self.model_config)
            problem = f"{where} cannot be loaded: {error}"
        if problem := self._first_of_all_workers(problem):
            self._load(self._in_force, self._in_force)
            self._refuse(problem)
            return
        self._in_force = new

    def _receive_on_gpu(self, handle: GpuHandle, folder: Path) -> None:
        with ExitStack() as stack:
            weights, problem = {}, ""
            try:
                weights = stack.enter_context(tensors_on_gpu(handle, folder, self.device))
            except WeightsError as error:
                problem = str(error)
            if problem := self._first_of_all_workers(problem):
                self._refuse(problem)
                return
            self._in_force = {}
            if not self._load_in_place(weights):
                self._load(weights, weights)

    @torch.no_grad()
    def _load_in_place(self, weights: dict[str, Tensor]) -> bool:
        """Load a model whose layers compute with the weights as they are loaded, and need not be set up again. Return
        False if it is not such a model."""
        config = self.model_config
        if self.device.type == "cpu" or config.is_moe or config.use_mla or config.quantization:
            return False
        try:
            self.model.load_weights(weights.items())  # type: ignore[operator]
        except (AssertionError, AttributeError, RuntimeError, ValueError):  # a loader that expects a fresh parameter
            return False
        return True

    def _receive_adapter(self, update: Update) -> None:
        problem = ""
        try:
            if self._in_force:
                raise WeightsError("an earlier run has replaced the server's base model, so it must be restarted")
            _read(update, partial(self._adapter.write, folder=Path(update.adapter_folder)))
        except WeightsError as error:
            problem = str(error)
        if problem := self._first_of_all_workers(problem):
            self._refuse(problem)
            return
        self.model.lora_manager.remove_all_adapters()  # type: ignore[union-attr,operator]

    def _first_of_all_workers(self, problem: str) -> str:
        """Return the first problem that one of the workers has, or an empty string. All workers must call this."""
        for group in (get_tp_group(), get_pp_group()) if self._workers > 1 else ():
            problems = [problem] * group.world_size
            torch.distributed.all_gather_object(problems, problem, group=group.cpu_group)
            problem = next(filter(None, problems), "")
        return problem

    def _refuse(self, problem: str) -> None:
        """Raise `WeightsError` in the last worker only. vLLM stops reading the workers' answers at the first error, and
        would take the answers behind it for those to its next call."""
        groups = (get_tp_group(), get_pp_group()) if self._workers > 1 else ()
        if all(group.rank_in_group == group.world_size - 1 for group in groups):
            raise WeightsError(f"{problem}; {STILL_LOADED}")

    def shutdown(self) -> None:
        self._in_force = {}

    def _load(self, weights: dict[str, Tensor], names: Iterable[str]) -> None:
        with packing_experts(self.model) if self.device.type == "cpu" else nullcontext(), _skipping_modules():
            direct = self._load_directly(weights)
            initialize_layerwise_reload(self.model)
            self.model.load_weights((name, weights[name]) for name in names if name not in direct)  # type: ignore[operator]
            finalize_layerwise_reload(self.model, self.model_config)
        pack_tied_weights(self.model)

    @torch.no_grad()
    def _load_directly(self, weights: dict[str, Tensor]) -> set[str]:
        """Load the experts and the attention sinks of gpt-oss, and return their names. vLLM copies them past its weight
        loaders, so its reloading layer by layer would drop them without a word."""
        if self.model_config.hf_config.model_type != "gpt_oss":
            return set()
        direct = {name: tensor for name, tensor in weights.items() if ".experts." in name or name.endswith(".sinks")}
        model: Any = self.model
        model.load_weights(direct.items())
        for module in model.modules():
            if "w13_weight" in dict(module.named_parameters(recurse=False)):
                module.quant_method.process_weights_after_loading(module)
        return set(direct)


def weights_of(update: Update) -> dict[str, Tensor]:
    """Return the tensors of an update."""
    return _read(update, mapped)


def _read(update: Update, reader: Callable[[Path], T]) -> T:
    """Call `reader` with the file of an update. Fetch it from the weight server if this host does not see it."""
    path = Path(update.path)
    if path.exists() or not update.address:
        return reader(path)  # the producer has checked the file
    info = WeightsInfo(
        version=update.version, path=update.path, size=update.size, checksum=update.checksum, address=update.address
    )

    async def fetch() -> T:
        async with _source(update.keys, update.allow_plaintext, update.cache).local(info) as copy:
            return reader(copy)

    return trio.run(fetch)


@cache
def _source(keys: str, allow_plaintext: bool, root: str) -> WeightsSource:
    source = WeightsSource(StreamSection(keys=keys, allow_plaintext=allow_plaintext), "vllm-worker", root)
    atexit.register(source.close)
    return source


def check_alike(old: dict[str, Tensor], new: dict[str, Tensor], where: str) -> None:
    """Raise `WeightsError` unless `new` has the same names and shapes as `old`."""
    for name in sorted(old.keys() | new.keys()):
        was, found = old.get(name), new.get(name)
        if was is None or found is None or was.shape != found.shape:
            raise WeightsError(
                f"{where} have {name} in shape {None if found is None else list(found.shape)}, "
                f"expected {None if was is None else list(was.shape)}"
            )


def changed_modules(old: dict[str, Tensor], new: dict[str, Tensor]) -> list[str]:
    """Return the names of all tensors of modules with at least one changed tensor.

    vLLM fuses tensors of sibling modules (queries, keys and values), so tensors whose names differ only in the last two
    parts count as one module.
    """
    changed = {module_of(name) for name, tensor in new.items() if name not in old or not torch.equal(old[name], tensor)}
    return sorted((name for name in new if module_of(name) in changed), key=module_of)


@contextmanager
def packing_experts(model: nn.Module) -> Iterator[None]:
    """Have vLLM pack the experts that are loaded in the block. Its kernels for CPUs read packed weights, and it packs
    them only in a layer that has no kernel yet."""
    methods: list[Any] = [getattr(module, "quant_method", None) for module in model.modules()]
    kernels = [(method, method.moe_kernel) for method in methods if getattr(method, "moe_kernel", None)]
    for method, _ in kernels:
        method.moe_kernel = None
    try:
        yield
    finally:
        for method, kernel in kernels:
            method.moe_kernel = method.moe_kernel or kernel


def pack_tied_weights(model: nn.Module) -> None:
    """Renew vLLM's packed copies of tied weights. On a CPU, vLLM computes with packed copies of the weights. It renews
    the copies of the modules that it loads, but not that of a tied output layer."""
    sharing: dict[int, list[nn.Module]] = {}
    for module in model.modules():
        weight = getattr(module, "weight", None)
        if isinstance(weight, nn.Parameter) and weight.numel():
            sharing.setdefault(weight.data_ptr(), []).append(module)
    for modules in sharing.values():
        if len(modules) > 1:
            for module in modules:
                module.quant_method.process_weights_after_loading(module)  # type: ignore[union-attr,operator]


def module_of(name: str) -> str:
    """Return the name of a tensor without its last two parts, or the whole name if it has no others. Tensors of all
    experts of a layer belong to one module."""
    layer, experts, _ = name.partition(".experts.")
    return layer if experts else ".".join(name.split(".")[:-2]) or name


def register() -> None:
    """Register the backend. vLLM calls this entry point in each of its processes, perhaps several times."""
    with suppress(ValueError):  # it is registered already
        WeightTransferEngineFactory.register_engine(BACKEND, __name__, GvmTransfer.__name__)
