"""`gvm-stream top`: live view of a run. It uses the alternate screen of a terminal. Without a terminal, it writes
lines.

One task asks the allocator, one reads the keyboard, and one notices a resized terminal. Each of them updates the
`TopView`, from which everything is drawn. If the allocator stops answering, `top` continues and shows how old its data
is.
"""

from __future__ import annotations

import os
import signal
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import trio
from rich.console import Console
from rich.live import Live

from gvm_stream.commands.watch.status import PATIENCE_S, ask, observer
from gvm_stream.common.processes.event_loop import leaf_error, run_process, set_on_signal
from gvm_stream.config import StreamSection
from gvm_stream.errors import StreamError, WireError
from gvm_stream.runner.display import terminal
from gvm_stream.runner.display.top_view import TopView, picture
from gvm_stream.stream.protocol.link import open_link

INTERVAL_S = 1.0
LINE_INTERVAL_S = 5.0
"""Seconds between two lines if there is no terminal."""


def watch(stream: StreamSection, run: str = "") -> None:
    """Show the run until the user quits. If its name `run` is given, no other run at the same address is shown."""
    console = terminal.PlainConsole()
    run_process(partial(_watch, stream, TopView(stream.address, run), console))


async def _watch(stream: StreamSection, view: TopView, console: Console) -> None:
    stop = trio.Event()
    async with trio.open_nursery() as nursery:
        await nursery.start(set_on_signal, stop)
        if console.is_terminal and not console.is_dumb_terminal and sys.stdin.isatty():
            nursery.start_soon(_live, stream, view, console, stop)
        else:
            nursery.start_soon(_lines, stream, view, console)
        await stop.wait()
        nursery.cancel_scope.cancel()


async def _live(stream: StreamSection, view: TopView, console: Console, stop: trio.Event) -> None:
    with Live(console=console, screen=True, auto_refresh=False) as live, _single_keys(sys.stdin.fileno()):

        def draw() -> None:
            live.update(picture(view, time.time(), console.width, console.height), refresh=True)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(_resized, draw)
            nursery.start_soon(_poll_status, stream, view)
            nursery.start_soon(_keyboard, view, draw, stop)
            while True:
                draw()
                await trio.sleep(INTERVAL_S)


async def _lines(stream: StreamSection, view: TopView, console: Console) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_poll_status, stream, view)
        await trio.sleep(INTERVAL_S)
        while True:
            complaint = view.connection_error(time.time())
            text = terminal.line(view.status, view.rates) if view.status and not complaint else complaint
            console.print(text, soft_wrap=True)
            await trio.sleep(LINE_INTERVAL_S)


async def _poll_status(stream: StreamSection, view: TopView) -> None:
    while True:
        try:
            async with open_link(
                stream, role="observer", name=observer("top"), shared_config={}, timeout_s=PATIENCE_S
            ) as link:
                while True:
                    view.saw(await ask(link, stream.address, view.run), time.time())
                    await trio.sleep(INTERVAL_S)
        except* (StreamError, WireError) as group:
            view.problem = str(leaf_error(group))
        await trio.sleep(INTERVAL_S)


async def _keyboard(view: TopView, draw: Callable[[], None], stop: trio.Event) -> None:
    """Pass the pressed keys to `view`. The task reads only when there is input, so that the file descriptor, which the
    output shares, can stay in blocking mode."""
    fd = sys.stdin.fileno()
    while not view.quit:
        await trio.lowlevel.wait_readable(fd)
        for key in os.read(fd, 64).decode(errors="replace") or "q":  # an empty read means that the terminal is gone
            view.press(key)
        draw()
    stop.set()


async def _resized(draw: Callable[[], None]) -> None:
    with trio.open_signal_receiver(signal.SIGWINCH) as signals:
        async for _ in signals:
            draw()


@contextmanager
def _single_keys(fd: int) -> Iterator[None]:
    """While the block runs, deliver keys as soon as they are pressed and do not echo them. Ctrl-C still sends a
    signal."""
    before = termios.tcgetattr(fd)
    tty.setcbreak(fd)
    try:
        yield
    finally:
        termios.tcsetattr(fd, termios.TCSADRAIN, before)
