"""Rows with images, in the layouts that people have: their prompts, and what `init` and `train` make of them."""

from __future__ import annotations

import base64
import json
import shutil
import threading
from functools import cache, partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import datasets
import numpy as np
import pandas as pd
import pytest
from PIL import Image
from pyarrow import parquet

import gvm_stream
from gvm_stream.api.arguments import Arguments
from gvm_stream.api.data_keys import data_source
from gvm_stream.api.keys import translate
from gvm_stream.config import DataSection, VerifierSection
from gvm_stream.config.data import prompt_sources
from gvm_stream.config.file import parse_config
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.models.vision.image_ids import image_ids
from gvm_stream.models.vision.processor import PromptImages, load_processor
from gvm_stream.runner.setup.decisions import decide
from gvm_stream.tasks.data.chat_template import PromptEncoder
from gvm_stream.tasks.data.prepare import ANY_TEXT, load_tokenizer, prepare_prompts
from gvm_stream.tasks.data.prompt_store import describe
from gvm_stream.tasks.data.rows.source import SourceRows
from gvm_stream.tasks.images.marks import mark
from gvm_stream.tasks.images.store import ImageStore
from gvm_stream.tasks.images.tokens import ImageTokens
from gvm_stream.verify.reward.lazy_image import LazyImage
from gvm_stream.verify.verdict import VerifyItem
from tests.support.families import TOKENIZER, VISION_FAMILIES, save_family
from tests.support.reward_calls import call
from tests.support.rules import check_models
from tests.support.vision import Seeing, picture, png

A, B = picture(0), picture(1, (32, 64))
URI = "data:image/png;base64," + base64.b64encode(png(A)).decode()
BARE = base64.encodebytes(png(A)).decode()
TEXT, EMPTY = {"type": "text", "text": "1+1"}, {"type": "image"}


@pytest.fixture(scope="module")
def family(tmp_path_factory):
    folder = tmp_path_factory.mktemp("seeing")
    return cache(lambda name: Seeing(save_family(name, folder / name), folder / "images"))


@pytest.fixture
def seeing(family):
    return family("Idefics3")


@pytest.fixture
def write(tmp_path):
    A.save(tmp_path / "a.png")
    B.save(tmp_path / "b.png")

    def write(rows):
        lines = (json.dumps({"prompt": "1+1", "answer": "2", **row}) for row in rows)
        (path := tmp_path / "rows.jsonl").write_text("\n".join(lines))
        return str(path)

    return write


def user(*parts):
    return [{"role": "user", "content": list(parts)}]


def read(seeing, path, verifier=ANY_TEXT, model=None, **keys):
    data = DataSection(**{"train": str(path), "images": True, "duplicates": "keep", **keys})
    encoder = PromptEncoder(load_tokenizer(model or seeing.path), data)
    return [*SourceRows(prompt_sources(data, "train")[0], verifier, "train", encoder, seeing.store).rows.values()]


def prepared(seeing, path, store=None, **keys):
    return prepare_prompts(DataSection(train=path, **keys), load_tokenizer(seeing.path), end_tokens=(), store=store)


def digits(folder, column="image"):
    for number in range(40):
        picture(number).save(folder / f"{number}.png")
    return [{column: f"{number}.png", "answer": str(number % 4)} for number in range(40)]


@pytest.mark.parametrize("name", VISION_FAMILIES)
def test_every_layout_gives_the_tokens_of_the_processor(family, name, write):
    seeing = family(name)
    rendered = seeing.images.processor.apply_chat_template(user(EMPTY, TEXT), add_generation_prompt=True)
    layouts = [
        ({}, ["1+1"]),
        ({"images": [], "prompt": user(TEXT)}, ["1+1"]),
        ({"image": "a.png"}, [A, "1+1"]),
        ({"image": URI}, [A, "1+1"]),
        ({"image": BARE}, [A, "1+1"]),
        ({"image": "a.png", "prompt": rendered}, [A, "1+1"]),
        ({"images": ["b.png", {"path": "a.png"}, "a.png"]}, [B, A, A, "1+1"]),
        ({"images": ["a.png", "b.png"], "prompt": [{"from": "human", "value": "1<image>+<image>"}]}, ["1", A, "+", B]),
        ({"image": "a.png", "prompt": user({**EMPTY, "image": "b.png"}, TEXT, EMPTY)}, [B, "1+1", A]),
        ({"prompt": user({"type": "image_url", "image_url": {"url": URI}})}, [A]),
    ]
    for prompt, (row, parts) in zip(read(seeing, write(row for row, _ in layouts)), layouts, strict=True):
        assert prompt.tokens == seeing.prompt(*parts).tobytes(), row


def test_every_kind_of_source_gives_the_same_prompts(seeing, write, tmp_path):
    def rows(*images):
        return [{"prompt": "1+1", "answer": "2", "images": some} for some in ([], list(images))]

    frame = pd.DataFrame(rows({"bytes": png(A), "path": "gone.png"}, {"bytes": None, "path": str(tmp_path / "b.png")}))
    frame.to_parquet(tmp_path / "plain.parquet")
    pd.DataFrame(rows("a.png", "b.png")).to_csv(tmp_path / "table.csv")
    dataset = datasets.Dataset.from_pandas(frame).cast_column("images", datasets.Sequence(datasets.Image()))
    dataset.to_parquet(tmp_path / "typed.parquet")
    dataset.save_to_disk(tmp_path / "saved")
    held = (dataset, pd.read_parquet(tmp_path / "plain.parquet"), *(rows(a, tmp_path / "b.png") for a in (URI, BARE)))
    staged = [data_source(one, "data", tmp_path / "inputs" / "train", images=True) for one in held]
    assert all(Path(path).stat().st_size < 500 for path in staged)
    for name in ("plain.parquet", "table.csv", "typed.parquet", "saved", *staged):
        found = read(seeing, tmp_path / name, source="hub" if name == "saved" else "jsonl")
        assert [one.tokens for one in found] == [seeing.prompt(*some, "1+1").tobytes() for some in ([], [A, B])], name


def test_a_data_set_may_have_its_images_within_messages(seeing, tmp_path):
    text = datasets.Value("string")
    parts = [{"type": text, "text": text, "image": datasets.Image()}]
    features = datasets.Features({"prompt": [{"role": text, "content": parts}], "answer": text})
    rows = [{"prompt": user(TEXT, {**EMPTY, "image": png(A)}), "answer": "2"}]
    datasets.Dataset.from_list(rows, features).to_parquet(tmp_path / "rows.parquet")
    assert read(seeing, tmp_path / "rows.parquet")[0].tokens == seeing.prompt("1+1", A).tobytes()


def test_a_template_places_the_images_of_a_named_column(seeing, write):
    (found,) = read(seeing, write([{"scan": "a.png"}]), image_column="scan", prompt_template="{{prompt}}{{scan}}=")
    assert found.tokens == seeing.prompt("1+1", A, "=").tobytes()


def test_the_chat_template_may_be_the_processors_alone(seeing, write, tmp_path):
    template = shutil.copytree(seeing.path, tmp_path / "model") / "chat_template.jinja"
    template.with_suffix(".json").write_text(json.dumps({"chat_template": template.read_text()}))
    template.unlink()
    path, model = write(digits(tmp_path)), str(template.parent)
    assert read(seeing, path, model=model)[0].tokens == seeing.prompt(A, "1+1").tobytes()
    assert decide(model, path).config().data.format == "chat"


def test_typed_image_tokens_stay_text(seeing, write):
    (prompt,) = read(seeing, write([{"image": "a.png", "prompt": user(EMPTY, {**TEXT, "text": "<image>"})}]))
    assert seeing.images.token_id not in np.frombuffer(prompt.tokens, "<i4")
    assert len(image_ids(prompt.tokens)) == 1


@pytest.mark.parametrize(
    ("name", "kwargs"),
    [
        ("Idefics3", {}),
        ("Idefics3", {"size": {"longest_edge": 70}}),
        ("Idefics3", {"do_resize": False}),
        ("Qwen3-VL", {"size": {"shortest_edge": 256, "longest_edge": 12_000}}),
    ],
)
def test_sizes_share_their_tokens_only_where_the_processor_agrees(family, name, kwargs):
    path = family(name).path
    tokens, images = ImageTokens(path, DataSection(processor_kwargs=kwargs)), PromptImages(path, kwargs, bytes)
    for size in map(tuple, np.random.default_rng(0).integers(4, 150, (60, 2)).tolist()):
        assert tokens.expand([tokens.token_id], [mark(-5, size)]) == [*images.process(picture(0, size), -5).tokens]


def test_unusable_images_are_named(family, write, tmp_path):
    (tmp_path / "cut.png").write_bytes(png(A)[:200])
    picture(0, (900, 2)).save(tmp_path / "thin.png")
    rows = {
        f"'gone.png' does not exist in {tmp_path}": {"image": "gone.png"},
        "'cut.png' is damaged": {"image": "cut.png"},
        "no regular file": {"image": "."},
        "image 2 is of type int": {"images": ["a.png", 3]},
        "refuses 900 x 2": {"image": "thin.png"},
        "up to 64": {"images": ["a.png"] * 65},
        "2 times <image>": {"image": "a.png", "prompt": "<image><image>"},
        "<image> and no image": {"images": [], "prompt": "<image>?"},
        "in the column 'picture'": {"picture": "a.png"},
        "no image file in base64": {"image": "A" * 5000},
        "empty image parts": {"prompt": user(EMPTY)},
        "data.processor_kwargs can lower": {"images": ["a.png"] * 9},
    }
    for words, found in zip(rows, read(family("Qwen3-VL"), write(rows.values()), max_prompt_tokens=50), strict=True):
        assert words in found.detail


def test_urls_are_fetched_only_if_a_key_allows_it(seeing, write, tmp_path, capsys):
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            urls = [f"http://127.0.0.1:{server.server_port}/{name}.png" for name in ("a", "gone")]
            dataset = datasets.Dataset.from_list([{"prompt": "1+1", "answer": "2", "image": url} for url in urls])
            dataset = dataset.cast_column("image", datasets.Image())
            parquet.write_table(dataset.data.table, path := tmp_path / "rows.parquet")
            for source in (path, data_source(dataset, "data", tmp_path / "train", images=True)):
                assert "data.image_urls = true" in read(seeing, source)[0].detail
            read(seeing, path, images=False)
            with pytest.raises(DataError, match="has images, which need"):
                data_source(dataset, "data", tmp_path / "train")
            assert "HTTP/1" not in capsys.readouterr().err
            found, missing = read(seeing, path, image_urls=True)
            assert "HTTP/1" in capsys.readouterr().err
        finally:
            server.shutdown()
    assert found.tokens == seeing.prompt(A, "1+1").tobytes()
    assert "404" in missing.detail


def test_a_prompt_is_its_text_and_its_images(seeing, write, tmp_path):
    path, store = write([*digits(tmp_path), {"image": "a.png", "answer": "0"}]), ImageStore(tmp_path / "images")
    found = prepared(seeing, path, store, images=True, heldout_share=0.5)
    assert [(bad.row, bad.problem) for bad in found.bad_rows] == [(41, "duplicate")]
    assert 10 < len(found.heldout) < 30
    assert len([*store.folder.glob("*/*")]) == 40
    assert found == prepared(seeing, path, images=True, heldout_share=0.5)
    assert "4 tokens of images/" in PromptEncoder(load_tokenizer(seeing.path), DataSection()).show(found.train[0])


def test_a_run_says_that_images_are_unused_or_missing(seeing, write, tmp_path):
    with pytest.raises(DataError, match=r"different answers .* the images of 40 rows are not used"):
        prepared(seeing, write(digits(tmp_path)))
    path = write({"prompt": f"{number}+1", "scan": "a.png"} for number in range(40))
    assert "the images of 40 rows are not used" in describe(prepared(seeing, path, heldout_share=0.5))
    with pytest.raises(DataError, match="the images are in the column 'scan'"):
        prepared(seeing, path, images=True, heldout_share=0.5)
    path = write({"prompt": f"{number}+1"} for number in range(40))
    with pytest.raises(DataError, match="no usable row has an image"):
        prepared(seeing, path, images=True, heldout_share=0.5)


@pytest.mark.parametrize("mode", ["L", "P", "I;16", "RGBA"])
def test_a_mask_reaches_a_reward_function_with_its_values(mode, tmp_path):
    (mask := Image.new(mode, (8, 8), 1)).save(tmp_path / "mask.png")
    assert np.array_equal(np.array(LazyImage(str(tmp_path / "mask.png"))), np.array(mask))


def looks(completions, prompts, image, **columns):
    return [(image[0].size, np.array(image[0]).sum(), prompts[0], columns["file"][0])]


def test_reward_functions_get_pictures_that_prompts_only_refer_to(seeing, write):
    verifier = VerifierSection(kind="python", function=f"{__name__}:looks")
    path = write([{"image": URI, "file": "b.png", "chat": user({**EMPTY, "image": URI}, TEXT)}])
    (prompt,) = read(seeing, path, verifier, prompt_column="chat")
    assert "base64" not in prompt.columns
    item = VerifyItem(answer="2", response="", question=prompt.text, columns=prompt.columns)
    assert call(verifier.function, item) == (A.size, np.array(A).sum(), user(EMPTY, TEXT), "b.png")


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"data": {"processor_kwargs": {"size": 1}}}, "data.processor_kwargs .* no effect"),
        ({"learner": {"train_vision_encoder": True}}, "train_vision_encoder = true would have no effect"),
        ({"data": {"images": True, "format": "raw"}}, 'data.format = "raw"'),
        ({"data": {"images": True, "train": ""}, "environment": {"id": "any"}}, 'environment.id = "any"'),
        ({"data": {"images": True}}, "expected one of idefics3"),
    ],
)
def test_keys_that_cannot_work_are_refused(keys, words):
    data = {"train": "rows.jsonl", "max_prompt_tokens": 8, **keys.get("data", {})}
    raw = {**keys, "data": data, "model": {"path": str(TOKENIZER)}, "sampling": {"max_tokens": 8}}
    with pytest.raises(ConfigError, match=words):
        check_models(parse_config(raw, "test"))


def test_init_finds_images_and_counts_their_tokens(seeing, write, tmp_path, monkeypatch):
    monkeypatch.setattr("gvm_stream.runner.setup.image_columns.MANY_TOKENS", 40)
    path = write([*digits(tmp_path, "scan"), {"scan": ["a.png"] * 4}, {"scan": "gone.png"}])
    draft = decide(seeing.path, path)
    data = draft.config().data
    assert (data.images, data.image_column, data.conflicts) == (True, "scan", "error")
    assert data.max_prompt_tokens >= len(seeing.prompt(A, A, A, A, "1+1"))
    assert "row 42: image 'gone.png'" in draft.text()
    assert "up to 48 tokens" in draft.text()
    assert "not used" not in draft.text()


def test_init_finds_bare_base64_in_any_column(seeing, write):
    path = write({"b64": base64.b64encode(png(picture(n))).decode(), "sha": f"{n:064x}"} for n in range(40))
    assert decide(seeing.path, path).config().data.image_column == "b64"


def test_init_names_the_key_that_keeps_it_from_the_images(seeing, write, tmp_path):
    path = write(digits(tmp_path))
    with pytest.raises(DataError, match=r"in the column 'image', expected in 'imge' \(data.image_column\)"):
        decide(seeing.path, path, ['data.image_column="imge"'])
    with pytest.raises(DataError, match=r"since data\.images = false"):
        decide(seeing.path, path, ["data.images=false"])


def test_a_cause_that_not_all_rows_share_has_its_row(seeing, write, tmp_path):
    path = write([{"image": "gone.png"}, {"image": "."}, *digits(tmp_path)])
    assert "rows 1, 2 (row 1: image 'gone.png'" in describe(prepared(seeing, path, images=True, heldout_share=0.5))


@pytest.mark.filterwarnings("error::FutureWarning")
def test_max_pixels_is_the_size_of_a_qwen_image(family):
    limits = {"min_pixels": 256, "max_pixels": 512}, {"size": {"shortest_edge": 256, "longest_edge": 512}}, {}
    old, new, usual = (len(PromptImages(family("Qwen2.5-VL").path, one).tokens(-1)) for one in limits)
    assert old == new < usual


def test_init_takes_no_image_for_a_prompt(seeing, tmp_path):
    pd.DataFrame(digits(tmp_path)).to_csv(path := str(tmp_path / "rows.csv"), index=False)
    with pytest.raises(ConfigError, match="ask a question"):
        decide(seeing.path, path)
    assert decide(seeing.path, path, ['data.prompt_template="1+1"']).config().data.images


def test_init_tells_of_the_images_that_a_text_model_does_not_get(write, tmp_path):
    draft = decide(str(TOKENIZER), write({"prompt": f"{number}+1", "image": "a.png"} for number in range(40)))
    assert not draft.config().data.images
    assert "The images in image are not used" in draft.text()
    with pytest.raises(DataError, match="The images in image are not used"):
        decide(str(TOKENIZER), write(digits(tmp_path)))


def test_rows_of_a_stored_text_run_keep_their_name(tmp_path):
    rows = [{"prompt": "1+1", "image": {"bytes": png(A), "path": None}}]
    paths = [data_source(rows, "data", tmp_path / "train", images=images) for images in (False, True)]
    assert Path(paths[0]).stem == Path(paths[1]).stem


@pytest.mark.parametrize("name", ["Idefics3", "Qwen2.5-VL"])
def test_train_takes_a_changed_processor_and_a_changed_model(family, name, tmp_path):
    def keys(model, **keywords):
        rows = [{"prompt": "1+1", "image": A}]
        return translate(
            Arguments(model, rows, looks, None, None, None, False, None, None, None, keywords), tmp_path
        ).keys

    seeing = family(name)
    changed = {"size": {"longest_edge": 32} if name == "Idefics3" else {"shortest_edge": 256, "longest_edge": 512}}
    found = keys(seeing.path, processing_class=load_processor(seeing.path, changed), num_generations=2)
    assert (found["data.processor_kwargs"], found.get("data.format")) == (changed, None)
    model = type(seeing.model)(seeing.model.config)
    model.get_encoder("image").requires_grad_(False)
    assert (copy := keys(model)["model.path"]) != seeing.path
    assert [*PromptImages(copy, {}, bytes).tokens(-1)] == [*seeing.images.tokens(-1)]


@pytest.mark.slow
@pytest.mark.stream
def test_train_stores_each_image_once_and_resumes(seeing, tmp_path):
    rows = datasets.Dataset.from_list([{"prompt": "1+1", "image": picture(number)} for number in range(40)])

    def reward(completions, image, **_):
        return [one.width + len(set(text)) / 100 for text, one in zip(completions, image, strict=True)]

    model = type(seeing.model).from_pretrained(seeing.path)
    keys = {"recipe": "grpo", "prompts_per_step": 2, "max_tokens": 4, "processing_class": seeing.images.processor}
    config = {"metrics.port": 0, "verifier.overlong.mode": "score"}
    for steps, lr in ((1, 1e-3), (2, 1e-4)):
        result = gvm_stream.train(
            model, rows, reward, output_dir=tmp_path / "run", resume=True, steps=steps, lr=lr, config=config, **keys
        )
        assert (result.run_dir.name, result.report["steps"], int(result.reward_after)) == ("run", steps, 64)
        assert len([*tmp_path.rglob("images/*/*")]) == 40
        assert not (result.run_dir / "inputs" / "images").exists()
