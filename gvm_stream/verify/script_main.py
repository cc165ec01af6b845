"""The `__main__` of a worker, into which saved reward functions put the names of their script.

`multiprocessing` sends a function by its name. A process that it spawns runs this module in the place of the script,
and loads the reward functions when it is asked for such a name.
"""

_FUNCTIONS = "GVM_STREAM_REWARD_FUNCTIONS"


def become_main(paths: list[str]) -> None:
    import os
    import sys

    os.environ[_FUNCTIONS] = "\n".join(paths)
    sys.modules["__main__"] = sys.modules[__name__]


if __name__ == "__mp_main__":

    def __getattr__(name: str) -> object:
        import os
        import sys

        from gvm_stream.common.user_code import import_path

        for path in () if name.startswith("__") else os.environ[_FUNCTIONS].splitlines():
            import_path(path)
        if name not in (names := vars(sys.modules["__main__"])):
            raise AttributeError(name)
        return names[name]
