"""A launcher that is a fork of the tests' server forks its ranks or its producer, which would import everything again.
They are its children as before. A launcher in a new Python is not changed."""

import atexit
import os
import signal
import subprocess
import sys
import traceback
from pathlib import Path
from resource import RLIMIT_NOFILE, getrlimit
from types import SimpleNamespace

from torch.distributed.elastic.multiprocessing.subprocess_handler import subprocess_handler
from torch.distributed.elastic.rendezvous import dynamic_rendezvous

from gvm_stream.common.forks.become import become
from gvm_stream.common.forks.request import ForkRequest
from gvm_stream.runner import launch


class ForkedChild(subprocess.Popen):
    """`python -m MODULE ...` with the standard streams of this process."""

    def __init__(self, args, env, **_):
        module, *arguments = args[args.index("-m") + 1 :]
        self._request = ForkRequest(module, arguments, dict(env), os.getcwd(), "", getrlimit(RLIMIT_NOFILE))
        super().__init__(args)

    def _execute_child(self, *_):
        self.pid, self._child_created = os.fork(), True
        if not self.pid:
            status = 1
            try:
                status = _run(self._request)
            finally:
                os._exit(status)


def _run(request: ForkRequest) -> int:
    os.setsid()
    os.closerange(3, 4096)
    atexit._clear()
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if rank := request.environment.get("RANK"):
        Path("/proc/self/comm").write_text(f"RANK={rank}")  # /proc shows the server's variables
    try:
        become(request)
    except SystemExit as end:
        return end.code or 0
    except BaseException:
        traceback.print_exc()
        return 1
    finally:
        atexit._run_exitfuncs()
        sys.stdout.flush()
    return 0


subprocess_handler.Popen = ForkedChild
launch.subprocess = SimpleNamespace(Popen=ForkedChild)
dynamic_rendezvous.get_method_name = lambda: "rendezvous"  # for its log, torch would search all modules for seconds
