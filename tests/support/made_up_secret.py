"""A made-up secret, the search for it in files, and a server that records the headers of its requests."""

import base64
import gzip
import re
import threading
import zlib
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

from gvm_stream.common import private_files

SECRET, ROTATED = "made-up-0123456789abcdef", "made-up-again-fedcba9876543210"


def decoded(content):
    """Yield the content and what is packed in it. Pickle, msgpack, SQLite and the trackers keep texts as they are."""
    yield content
    for text in re.findall(rb"[A-Za-z0-9+/]{32,}", content):
        yield from decoded(base64.b64decode(text[: len(text) // 4 * 4]))
    for unpack in (gzip.decompress, zlib.decompress):
        with suppress(OSError, EOFError, zlib.error):
            yield from decoded(unpack(content)) if content else ()


def files_with_secret(folder):
    """Half of a secret counts too, since messages are cut."""
    parts = [part.encode() for secret in (SECRET, ROTATED) for part in (secret[:14], secret[-12:])]
    files = [file for file in folder.rglob("*") if file.is_file()]
    assert files
    found = (file for file in files if any(part in one for one in decoded(file.read_bytes()) for part in parts))
    return sorted(str(file.relative_to(folder)) for file in found)


def kept_files(stub):
    """The content of the private files with the functions that `stub` stands for."""
    first, second = map(private_files.read, re.findall(r"\w{32}-\w{8}", stub.read_text()))
    return first + second


@contextmanager
def server(reply):
    """`reply` gets the handler of a request, and returns status, headers and the pieces of the body."""
    seen = SimpleNamespace(headers=[], paths=[], sent=0)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.body = self.rfile.read(int(self.headers["Content-Length"] or 0))
            seen.headers.append(self.headers)
            seen.paths.append(self.path)
            status, headers, pieces = reply(self)
            self.send_response(status)
            for name, value in headers.items():
                self.send_header(name, value)
            with suppress(OSError):
                self.end_headers()
                for piece in pieces:
                    self.wfile.write(piece)
                    seen.sent += len(piece)

        do_POST = do_GET

        def log_message(self, *_):
            pass

    class Server(ThreadingHTTPServer):
        request_queue_size = 256

    with Server(("127.0.0.1", 0), Handler) as listening:
        threading.Thread(target=listening.serve_forever, args=(0.01,), daemon=True).start()
        seen.url = f"http://127.0.0.1:{listening.server_port}"
        try:
            yield seen
        finally:
            listening.shutdown()
