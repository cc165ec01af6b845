"""A run that has stored its tasks under verifiers 0.4 finds them again."""

from gvm_stream.tasks.environments.messages import Begin
from gvm_stream.tasks.environments.start import setup_of
from gvm_stream.tasks.environments.task_catalog import Catalog
from tests.support.episodes import configured

KEY = "2bc13c594a62d0bb0c47bd56"
DATA = (
    '{"idx":0,"id":null,"name":null,"description":null,"prompt":"1+2=","system_prompt":null,"image":null,'
    '"workdir":null,"agent_user":null,"skills":[],"network_allow":["example.org"],"network_block":[],"artifacts":[],'
    '"artifact_max_bytes":33554432,"timeout":{"setup":null,"agent":null,"finalize":null,"scoring":null},'
    '"resources":{"cpu":null,"memory":null,"gpu":null,"disk":null}}'
)


def test_a_stored_task_is_found_by_its_key_and_rebuilt_with_its_network_rules(monkeypatch):
    from gvm_stream.tasks.environments.verifiers_tasksets import TasksetEnvironment

    config = configured("--environment.id=fenced_tasks")
    monkeypatch.syspath_prepend(config.environment.folder)
    catalog = Catalog(TasksetEnvironment(setup_of(config)))
    by_key = catalog.find(Begin(rollout=0, split="train", task=5, key=KEY))
    rebuilt = catalog.find(Begin(rollout=0, split="train", task=5, key="another", data=DATA))
    assert rebuilt.data == by_key.data
    assert rebuilt.data.network.allow == ["example.org"]
