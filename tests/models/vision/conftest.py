import pytest

from gvm_stream.tasks.images.store import IMAGES
from tests.support.families import VISION_FAMILIES, save_family
from tests.support.vision import Seeing


@pytest.fixture(scope="package")
def families(tmp_path_factory):
    folder = tmp_path_factory.mktemp("vision")
    return {name: Seeing(save_family(name, folder / name), folder / name / IMAGES) for name in VISION_FAMILIES}


@pytest.fixture(params=VISION_FAMILIES)
def seeing(request, families):
    return families[request.param]


@pytest.fixture
def qwen(families):
    return families["Qwen3-VL"]
