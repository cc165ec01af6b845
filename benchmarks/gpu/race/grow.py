"""Makes a model that costs as much as Qwen2.5 of some size, and writes what SmolLM2-135M writes. It is for timing only.

    python -m benchmarks.gpu.race.grow SMOLLM2_FOLDER OUT {0.5b,1.5b,7b}

The small weights sit in a corner of the large ones. Further heads and units get random inputs and next to no output,
and further tokens are copies of one that is never sampled. So the lengths of the responses are real.
"""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path
from typing import NamedTuple

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor


class Size(NamedTuple):
    hidden_size: int
    intermediate_size: int
    num_attention_heads: int
    num_key_value_heads: int


SIZES = {"0.5b": Size(960, 3456, 15, 3), "1.5b": Size(1536, 8320, 24, 4), "7b": Size(3584, 17664, 56, 8)}
SMALL = Size(576, 1536, 9, 3)
VOCABULARY, HEAD, UNUSED_TOKEN = 151936, 64, 191
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


def grown(kind: str, old: Tensor, size: Size) -> Tensor:
    """Return the large weight of a module of this kind."""

    def noise(rows: int, columns: int, scale: float) -> Tensor:
        return scale * torch.randn(rows, columns, device=DEVICE)

    (hidden, mlp, heads, key_heads), small = size, SMALL.hidden_size
    old_group, group = SMALL.num_attention_heads // SMALL.num_key_value_heads, heads // key_heads
    places = (head // old_group * group + head % old_group for head in range(SMALL.num_attention_heads))
    queries = torch.cat([HEAD * place + torch.arange(HEAD) for place in places])
    if old.dim() == 1:
        new = torch.ones(hidden, device=DEVICE)
        new[:small] = old * (small / hidden) ** 0.5
    elif kind == "embed_tokens":
        new = noise(VOCABULARY, hidden, 1e-5)
        new[:, :small] = old[UNUSED_TOKEN]
        new[: len(old), :small] = old
    elif kind in ("o_proj", "down_proj"):
        new = noise(hidden, heads * HEAD if kind == "o_proj" else mlp, 1e-5)
        new[:small, queries if kind == "o_proj" else slice(old.shape[1])] = old
    else:
        rows = {"q_proj": heads * HEAD, "k_proj": key_heads * HEAD, "v_proj": key_heads * HEAD}.get(kind, mlp)
        new = noise(rows, hidden, 0.02)
        new[queries if kind == "q_proj" else slice(len(old)), :small] = old
    return new.bfloat16().cpu()


def main(source: Path, out: Path, size: Size) -> None:
    torch.manual_seed(0)
    out.mkdir(parents=True)
    small = load_file(source / "model.safetensors", device=DEVICE)
    weights = {name: grown(name.split(".")[-2], old.float(), size) for name, old in small.items()}
    save_file(weights, out / "model.safetensors", {"format": "pt"})
    config = json.loads((source / "config.json").read_text())
    config["rms_norm_eps"] *= SMALL.hidden_size / size.hidden_size
    (out / "config.json").write_text(json.dumps(config | size._asdict() | {"head_dim": HEAD, "vocab_size": VOCABULARY}))
    tokenizer = json.loads((source / "tokenizer.json").read_text())
    known = tokenizer["model"]["vocab"]
    known |= {f"pad{number}pad": number for number in range(len(known), VOCABULARY)}
    (out / "tokenizer.json").write_text(json.dumps(tokenizer))
    for name in ("generation_config.json", "tokenizer_config.json", "special_tokens_map.json"):
        shutil.copyfile(source / name, out / name)


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), SIZES[sys.argv[3]])
