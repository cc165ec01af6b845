from types import SimpleNamespace

import pytest
import trio

from gvm_stream.config import StreamSection
from gvm_stream.errors import ModelError, WeightsError, WeightsGone
from gvm_stream.producers.weight_updates import WeightUpdates
from gvm_stream.stream.metrics.health import PATIENCE_S


@pytest.mark.parametrize(("active_s", "testing", "waited_s"), [(0, False, 0), (900, False, 900), (0, True, PATIENCE_S)])
async def test_an_update_is_awaited_as_long_as_the_engine_computes(active_s, testing, waited_s, autojump_clock):
    class Slow(SimpleNamespace):
        activity = property(lambda _: min(trio.current_time(), active_s))

    stream = StreamSection()
    config, engine = SimpleNamespace(stream=stream, sends_adapters=False), Slow(testing=testing)
    updates = WeightUpdates(config, engine, None, None, ready=None, loaded=None, quarantine=None)
    with pytest.raises(ModelError, match="has not taken the weights of version 1"):
        await updates._loaded_or_not(1)
    assert trio.current_time() == pytest.approx(waited_s + stream.progress_s, abs=stream.heartbeat_s)


@pytest.mark.parametrize("newest", [0, 9])
async def test_a_late_producer_warns_of_missing_weights_only_if_they_are_the_newest(newest, autojump_clock, caplog):
    def local(info):
        if info.version < newest:
            updates.want(SimpleNamespace(version=newest, path="", canary=None))
        raise WeightsError(f"version {info.version} is gone")

    config = SimpleNamespace(stream=StreamSection(), sends_adapters=False)
    updates = WeightUpdates(config, None, SimpleNamespace(local=local), None, ready=None, loaded=None, quarantine=None)
    updates.want(SimpleNamespace(version=0, path="", canary=None))
    with pytest.raises(ModelError):
        await updates.run()
    assert set(caplog.messages) == {f"no version is in force: version {newest} is gone"}


@pytest.mark.parametrize(("version", "patient"), [(3, True), (-1, False)])
async def test_a_working_engine_waits_for_the_learner_to_replace_deleted_weights(version, patient, autojump_clock):
    def local(info):
        raise WeightsGone("deleted")

    config = SimpleNamespace(stream=StreamSection(), sends_adapters=False)
    updates = WeightUpdates(config, None, SimpleNamespace(local=local), None, ready=None, loaded=None, quarantine=None)
    updates.version = version
    updates.want(SimpleNamespace(version=4, path="", canary=None))
    with pytest.raises(ModelError):
        await updates.run()
    assert (trio.current_time() > config.stream.progress_s) == patient
