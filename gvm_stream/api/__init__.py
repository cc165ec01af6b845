"""`gvm_stream.train`. Its arguments become a configuration in three steps:

1. `keys.py` translates them into dotted keys, with one file for each kind: `model_keys.py`, `data_keys.py`,
   `reward_keys.py`, `agent_keys.py`, and `trl_config.py` for TRL's fields.
2. `runner/setup/decisions.py` decides what these keys leave open. `gvm-stream init` begins here.
3. `settings.py` takes the `Config` of the result. With `resume=True`, it merges in the run that `calls.py` finds.
"""
