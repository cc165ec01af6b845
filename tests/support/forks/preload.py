"""What the fork servers of the tests add to that of a run: imports, variables, and a sitecustomize.py for each fork."""

import os
import runpy
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import patch

from gvm_stream.common.forks.request import READ_LATE
from gvm_stream.config.file import load_config
from gvm_stream.dependencies.unmatched import CHILDREN
from tests.support import ROOT, gate
from tests.support.forks import TRL

for module in (
    *("gvm_stream.api.train", "gvm_stream.commands.eval", "gvm_stream.runner.display.report.page", "peft", "datasets"),
    *("transformers.models.llama.modeling_llama", "torch.distributed.run", "tests.support.forks.children"),
    *["tabulate"] * bool(find_spec("tabulate")),  # torch imports it at every exit
    *["peft.tuners.lora.bnb"] * bool(find_spec("bitsandbytes")),
):
    import_module(module)
load_config(ROOT / "examples" / "arithmetic_groups.toml")  # the first one takes long
gate.hook_engines()
READ_LATE.update(
    ("RANK", "GROUP_RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_USE_AGENT_STORE"),
    ("VLLM_SERVER_DEV_MODE", "VLLM_API_KEY", "VLLM_ALLOW_RUNTIME_LORA_UPDATING", "OPENAI_API_KEY", "MY_KEY"),
    ("GVM_STREAM_DEPRECATIONS", "BROKEN_PROCESS", "BROKEN_HOW", "SERVICE_DOWN", "PATH", gate.VARIABLE),
    ("CLICOLOR", "CLICOLOR_FORCE", "FORCE_COLOR", "GIT_PAGER", "PAGER", "TERM"),  # these and the next: of a notebook
    ("JPY_PARENT_PID", "MPLBACKEND", "PYDEVD_USE_FRAME_EVAL"),
)


def customized(*arguments, **options):
    """Run the program of a fork after the sitecustomize.py on its PYTHONPATH."""
    first_program.stop()
    for folder in map(Path, os.environ.get("PYTHONPATH", "").split(os.pathsep)):
        if folder != CHILDREN and (file := folder / "sitecustomize.py").exists():
            exec(compile(file.read_text(), file, "exec"), {"__name__": "sitecustomize"})
    try:
        return runpy.run_module(*arguments, **options)
    finally:
        if TRL and (trl := sys.modules.get("trl")) and Path(trl.__file__).parents[1] != TRL:
            raise SystemExit(f"TRL was imported from {trl.__file__}, not from {TRL}")


(first_program := patch("runpy.run_module", customized)).start()
for module in ("forks.owner", "common.forks.import_path"):  # so such a file is no reason against forks
    patch(f"gvm_stream.{module}.start_up_hook", lambda _: "").start()
