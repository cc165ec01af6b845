"""What `train` has saved of an `environment_factory` still loads, although it names the module of its classes."""

import shutil

from gvm_stream.api.functions import save_functions
from gvm_stream.common.user_code import import_path
from gvm_stream.tasks.environments.trl_factory import EnvironmentReward, FactoryAgent
from tests.support import ROOT


def test_the_agent_and_the_reward_that_2411fc60_saved_load_as_todays_classes(tmp_path):
    saved = shutil.copy(ROOT / "tests" / "stored" / "factory-2411fc60.txt", tmp_path / "agent.py")
    assert import_path(f"{saved}:agent") == FactoryAgent({None: dict}, {None: []}, [], [[None]], {})
    assert type(import_path(f"{saved}:doors")) is EnvironmentReward


def test_a_text_that_a_saved_function_holds_is_left_as_it_is(tmp_path):
    text = "gvm_stream.environments.factory and pickle.Unpickler"
    (tmp_path / "saved.py").write_bytes(save_functions({"reward": lambda: text}).source)
    assert import_path(f"{tmp_path / 'saved.py'}:reward")() == text
