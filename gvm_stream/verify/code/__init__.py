"""The verifier `code`. It runs the program in a response against the gold tests, in a sandbox (docs/rewards.md)."""

from gvm_stream.verify.code.extract import extract_program
from gvm_stream.verify.code.gold import CodeGold, StdioCase
from gvm_stream.verify.code.jail_process import SandboxError
from gvm_stream.verify.code.run_tests import readable_gold, shared_sandbox, verify_code
from gvm_stream.verify.code.sandbox import ProgramExit, Sandbox

__all__ = [
    "CodeGold",
    "ProgramExit",
    "Sandbox",
    "SandboxError",
    "StdioCase",
    "extract_program",
    "readable_gold",
    "shared_sandbox",
    "verify_code",
]
