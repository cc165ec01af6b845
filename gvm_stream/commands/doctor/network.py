"""Checks of addresses, keys and the Hugging Face hub. An address of this machine must be free, and one of another
machine must be reachable."""

from __future__ import annotations

import errno
import socket

from gvm_stream.commands.doctor.finding import Finding
from gvm_stream.config import MetricsSection, StreamSection
from gvm_stream.config.stream import AUTO
from gvm_stream.errors import ConfigError
from gvm_stream.models.files import hub_cache_problem
from gvm_stream.models.hub import is_silent, why_offline
from gvm_stream.stream.protocol.keys import MEMBERS, fingerprint, load_entries, load_pair, secret_path
from gvm_stream.stream.protocol.own_keys import keys_folder
from gvm_stream.stream.protocol.sockets import is_loopback, parse_address

TIMEOUT_S = 2.0


def address(key: str, value: str) -> Finding:
    """Check the address tcp://HOST:PORT of the configuration's `key`. Raise ConfigError if it is malformed."""
    if (key, value) == ("stream.address", AUTO):
        return Finding("ok", f'{key} = "{value}": the processes on this machine find each other by run.dir')
    host, port = parse_address(value, key)
    name = f'{key} = "{value}"'
    try:
        family, _, _, _, where = socket.getaddrinfo(
            None if host == "*" else host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
    except socket.gaierror as error:
        return Finding("fail", f"{name}: host not known ({error.strerror})", "correct the name, or add it to DNS")
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(where)
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL:
                return within_reach(name, host, port)
            if error.errno == errno.EADDRINUSE:
                advice = "choose a free port, or end the run that listens there (gvm-stream status asks it)"
                return Finding("fail", f"{name} is in use on this machine", advice)
            return Finding("fail", f"{name} cannot be listened on: {error.strerror}", "choose a port above 1023")
    return Finding("ok", f"{name} is this machine's, and free")


def within_reach(name: str, host: str, port: int) -> Finding:
    try:
        socket.create_connection((host, port), TIMEOUT_S).close()
    except ConnectionRefusedError:
        return Finding("ok", f"{name}: the host answers, nothing listens there yet")
    except OSError as error:
        reason = error.strerror or f"no answer within {TIMEOUT_S:g} s"
        return Finding("fail", f"{name} is out of reach: {reason}", f"let TCP port {port} through the firewall")
    return Finding("ok", f"{name} answers")


def metrics_port(metrics: MetricsSection) -> Finding:
    """Check the port of the metrics endpoints. A port in use is only a warning, because each process takes the next
    free port. However, a scraper that expects the first port would not find the process."""
    name = f"metrics.port = {metrics.port}"
    if not metrics.port:
        return Finding("warn", f"{name}: no metrics, no health endpoints", "set a port to see what the run does")
    try:
        family, _, _, _, where = socket.getaddrinfo(metrics.host, metrics.port, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(where)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            return Finding("warn", f"{name} is in use: the next free port will be taken", "choose one for each run")
        name = f'metrics.host = "{metrics.host}"'
        return Finding("fail", f"{name} cannot be listened on: {error.strerror}", "name an interface of this machine")
    return Finding("ok", f"{name} of {metrics.host} is free")


def keys(stream: StreamSection) -> Finding:
    """Check the keys on this host, and whether they are on the list of keys that may join."""
    try:
        if (folder := keys_folder(stream)) is None:
            place = "this machine's loopback" if stream.address == AUTO else stream.address
            found = f"none, with stream.allow_plaintext = true: anyone who reaches {place} can join"
            return Finding("warn", found, "leave that key out; for other hosts, gvm-stream keys create DIR")
        entries = load_entries(folder)
        pairs = {role: load_pair(folder, role) for role in MEMBERS if secret_path(folder, role).exists()}
    except ConfigError as error:
        return Finding("fail", str(error), "gvm-stream keys --help")
    if not stream.keys:
        return _own_keys(stream, f"your own, in {folder}")
    listed = {entry.key.encode() for entry in entries}
    found = f'stream.keys = "{folder}": {len(entries)} may join; here are keys of ' + (
        ", ".join(f"{role} ({fingerprint(pair.public)})" for role, pair in pairs.items()) or "nobody"
    )
    unlisted = [role for role, pair in pairs.items() if pair.public not in listed]
    if unlisted:
        return Finding("fail", f"{found}; not on the list: {', '.join(unlisted)}", "copy public.keys here again")
    if not pairs:
        return Finding("fail", found, "copy ROLE.secret of what runs on this host from where the keys were made")
    return Finding("ok", found)


def _own_keys(stream: StreamSection, whose: str) -> Finding:
    addresses = {
        "stream.address": stream.address,
        "stream.weights_address": stream.weights_address,
        "stream.nccl_address": stream.nccl_address,
    }
    beyond = [
        f'{key} = "{value}"'
        for key, value in addresses.items()
        if value not in ("", AUTO) and not is_loopback(parse_address(value, key)[0])
    ]
    if not beyond:
        return Finding("ok", f"{whose}: no other user can join")
    found = f"{whose}: at {' and '.join(beyond)}, only hosts that share this folder can join"
    return Finding("warn", found, "for other hosts: gvm-stream keys create DIR, and stream.keys")


def hub() -> Finding:
    """Check whether the Hugging Face hub answers. If not, the later checks use only the cache, as a run does."""
    from huggingface_hub import constants

    if reason := why_offline():
        found = f"{reason}: model and data come from this host's cache"
        return Finding("warn", found, "see docs/start.md#without-a-network") if is_silent() else Finding("ok", found)
    if problem := hub_cache_problem():
        return Finding("warn", problem, "only what is in it already can be used")
    return Finding("ok", f"{constants.ENDPOINT} answers")
