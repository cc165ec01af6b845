"""Finds the images of a data set, and decides whether the model gets them."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from gvm_stream.config.data import PLACEHOLDER
from gvm_stream.config.rules import refuse
from gvm_stream.config.rules.data import IMAGE_KEYS, images, model_type, takes_images
from gvm_stream.errors import ConfigError
from gvm_stream.models.files import text_settings
from gvm_stream.models.vision.processor import MODEL_TYPES
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.survey import Survey
from gvm_stream.tasks.data.columns import listed
from gvm_stream.tasks.data.json_files import Row
from gvm_stream.tasks.images.layout import COLUMNS, folder_of, holds_images, image_parts

MANY_TOKENS = 512
"""Number of image tokens in a prompt above which the user is told how to get fewer."""


def decide_by_keys(draft: Draft, source: str) -> None:
    """Set `data.images` if a given key needs it."""
    template = str(draft.given("data.prompt_template"))
    keys = [key for key in IMAGE_KEYS if draft.given(key) or draft.count(key)]
    if template and not PLACEHOLDER.search(template) and takes_images(source):
        keys.append("data.prompt_template")
    if keys:
        draft.decide("data.images", True, f"{keys[0]} needs them")


def decide_images(draft: Draft, rows: Sequence[Row], texts: Collection[str]) -> list[str]:
    """Return the columns with images in a sample of rows. `texts` are names of columns with prompts and answers."""
    config = draft.config()
    data, folder = config.data, folder_of(config.data.train)
    names = [name for name in dict.fromkeys(name for row in rows for name in row) if name.lower() not in texts]
    columns = [name for name in names if any(holds_images(name, row.get(name), folder) for row in rows)]
    parts = [name for row in rows for name, value in row.items() if image_parts(value)][:1]
    usual = [name for name in columns if name.lower() in COLUMNS]
    if (found := usual or columns or parts) and "data.images" not in draft:
        if takes_images(config.model.source):
            draft.decide("data.images", True, f"the rows have some in {listed(found)}")
        elif text_settings(config.model.source).get("vision_config"):
            raise ConfigError(
                f"the rows have images in {listed(found)}, and the model is of the type "
                f"{model_type(config.model.source)}; expected one of {', '.join(MODEL_TYPES)}, or data.images = false "
                "to train on the text alone"
            )
        else:
            draft.notes.append(
                f"The images in {listed(found)} are not used: the model is of the type "
                f"{model_type(config.model.source)}, and images need one of {', '.join(MODEL_TYPES)}."
            )
    elif found and not draft.given("data.images"):
        draft.notes.append(f"The images in {listed(found)} are not used, since data.images = false.")
    if not draft.given("data.images"):
        return columns
    if columns and not (usual or data.image_column):
        if len(columns) > 1:
            raise ConfigError(
                f"{draft.wording.data(data.train)}: say which images to use with "
                f"{draft.wording.setting('data.image_column', *columns)}; "
                "to use them all, join them into a list in the column `images`"
            )
        draft.decide("data.image_column", columns[0], "it holds images")
    if data.format == "raw" and "data.format" not in draft.fixed:
        draft.revise("data.format", "chat", "the chat template of the processor places the images")
    refuse(images(draft.config()))
    return [*columns, *([data.image_column] if data.image_column else COLUMNS)]


def note_images(draft: Draft, survey: Survey) -> None:
    """Say what all rows have shown about their images. Raise ConfigError if they have none."""
    config = draft.config()
    if not survey.image_tokens:
        advice = f"name their column with {draft.wording.setting('data.image_column', 'NAME')}"
        reason = survey.image_problem or survey.problem or advice
        key = f"data.image_column = {config.data.image_column!r}" if config.data.image_column else "data.images = true"
        raise ConfigError(f"{draft.wording.data(config.data.train)}: {key}, and no usable row has an image: {reason}")
    if survey.bad_images:
        draft.notes.append(f"Rows left out for their images: {survey.bad_images:,}, such as {survey.image_problem}.")
    if survey.image_tokens > MANY_TOKENS:
        tiles = model_type(config.model.source) == "idefics3"
        fewer = "do_image_splitting = false" if tiles else "size = {shortest_edge = 4096, longest_edge = 200704}"
        draft.notes.append(
            f"The images of a prompt take up to {survey.image_tokens:,} tokens. A lower resolution is faster, for "
            f"example with data.processor_kwargs = {{{fewer}}}."
        )
