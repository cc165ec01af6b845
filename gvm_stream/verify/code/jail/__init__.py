"""The inside of the sandbox. `jail_process.py` imports this folder as the package `jail`, in an interpreter of its own.

So these modules use relative imports and the standard library only. Every verdict waits for their imports, and every
test copies them, which is why they import as little as they can.
"""
