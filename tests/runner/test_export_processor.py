"""The processor of checkpoints and exports, as transformers loads it."""

import json

import numpy as np
import pytest
from transformers import AutoProcessor
from transformers.utils import is_torchvision_available

from gvm_stream.config.dotted_keys import nested
from gvm_stream.config.file import parse_config
from gvm_stream.learner.checkpoints.model_card import trained_files
from gvm_stream.models.files import RECORD
from gvm_stream.models.folder_files import write_description
from gvm_stream.models.vision.processor import PromptImages, load_processor
from gvm_stream.tasks.data.prompt_store import save_prompt_set
from gvm_stream.tasks.data.prompts import Prompt, PromptSet
from tests.support.families import save_family
from tests.support.vision import picture

KWARGS = {
    "Idefics3": {"do_image_splitting": False, "max_image_size": {"longest_edge": 16}, "image_seq_len": 1},
    "Qwen2.5-VL": {"max_pixels": 1024},
    "Qwen3-VL": {"size": {"shortest_edge": 256, "longest_edge": 1024}},
}
TEMPLATE = "{{ messages[0].role }}!"


@pytest.mark.filterwarnings("ignore:Passing `min_pixels`")
@pytest.mark.parametrize("saved_again", [False, True])
@pytest.mark.parametrize("family", KWARGS)
def test_the_processor_has_the_settings_and_the_template_of_the_run(family, saved_again, tmp_path):
    def load(folder):
        whole = family == "Idefics3" or is_torchvision_available()  # which the part for videos needs
        return AutoProcessor.from_pretrained(folder) if whole else load_processor(str(folder), {})

    model = save_family(family, tmp_path / "model")
    (model / "chat_template.json").write_text(json.dumps({"chat_template": "{{ 'old' }}"}))
    if saved_again:
        load(model).save_pretrained(model)
    data = {"train": "rows", "images": True, "processor_kwargs": KWARGS[family], "chat_template": TEMPLATE}
    config = parse_config(nested({"model.path": str(model)}) | {"data": data}, "a.toml")
    prompt = Prompt(id="train-0", text="", answer="", tokens=np.array([20, -7, 21], "<i4").tobytes())
    save_prompt_set(PromptSet(train=(prompt,), heldout=(), bad_rows=(), end_tokens=()), tmp_path / "prompts.msgpack")
    write_description(files := trained_files(config, tmp_path), tmp_path / "out")

    ours = PromptImages(str(model), KWARGS[family], bytes)
    expected = ours.process(picture(0), -7)
    assert len(expected.tokens) < len(PromptImages(str(model), {}, bytes).process(picture(0), -7).tokens)
    for loaded, tolerance in ((load_processor(str(tmp_path / "out"), {}), 0), (load(tmp_path / "out"), 0.05)):
        found = loaded(text=[loaded.image_token], images=[[picture(0)]], add_special_tokens=False)
        assert found["input_ids"][0] == ours.vocabulary_ids(expected.tokens).tolist()
        assert np.abs(np.asarray(found["pixel_values"]) - expected.inputs["pixel_values"]).max() <= tolerance
        assert loaded.chat_template == TEMPLATE
    assert json.loads(files[RECORD])["prompt_prefix"] == loaded.decode([20])
