"""Image files become the picture that a person sees, or are refused with the reason."""

from __future__ import annotations

import subprocess
import sys
import zlib
from io import BytesIO

import numpy as np
import pytest
from PIL import Image

from gvm_stream.models.vision.image_decoding import decode_image, image_size
from gvm_stream.tasks.images.content import file_content

GREY = np.array([[0, 51, 102], [153, 204, 255]], np.uint8).repeat(16, 0).repeat(16, 1)
SEEN = Image.fromarray(GREY).convert("RGB")


def saved(picture, kind="PNG", **options):
    picture.save(file := BytesIO(), kind, **options)
    return file.getvalue()


def sideways(kind):
    (exif := Image.Exif())[274] = 6
    return saved(SEEN.rotate(90, expand=True), kind, exif=exif, quality=100)


FILES = {
    **{f"rotated {kind}": sideways(kind) for kind in ("JPEG", "PNG", "WEBP", "TIFF")},
    "alpha": saved(Image.fromarray(np.dstack([0 * GREY] * 3 + [255 - GREY]))),
    "transparent colour": saved(Image.fromarray(np.where(GREY == 255, 7, GREY)).convert("P"), transparency=7),
    "palette": saved(SEEN.quantize(), "BMP"),
    "grey": saved(SEEN.convert("L")),
    "16 bits": saved(Image.fromarray(GREY.astype(np.uint16) * 257)),
    "floats": saved(Image.fromarray(GREY / np.float32(255)), "TIFF"),
    "CMYK": saved(SEEN.convert("CMYK"), "JPEG", quality=100),
    "animation": saved(SEEN, "GIF", save_all=True, append_images=[SEEN.rotate(180)]),
    "photo with a depth map": saved(SEEN, "MPO", save_all=True, append_images=[SEEN.rotate(180)]),
}


@pytest.mark.parametrize("name", FILES)
def test_a_file_and_its_pil_object_give_what_a_person_sees(name, tmp_path):
    for content in (FILES[name], file_content(Image.open(BytesIO(FILES[name])), tmp_path, urls=False)):
        assert image_size(content) == SEEN.size
        assert np.abs(np.array(decode_image(content), int) - np.array(SEEN)).max() <= 2


def test_a_pil_object_keeps_its_file_unless_it_was_changed(tmp_path):
    SEEN.save(path := tmp_path / "a.jpg")
    with Image.open(path) as picture:
        assert file_content(picture, tmp_path, urls=False) == path.read_bytes()
        picture.thumbnail((12, 12))
        assert image_size(file_content(picture, tmp_path, urls=False)) == (12, 8)


@pytest.mark.parametrize("read", [decode_image, image_size])
def test_cut_files_and_rare_formats_are_refused(read):
    for content in (b"", saved(SEEN)[:-40], saved(SEEN, "JPEG")[:-20], saved(SEEN, "EPS"), saved(SEEN, "PCX")):
        with pytest.raises(ValueError, match="is damaged"):
            read(content)


CAPPED = """
import pathlib, psutil, resource, sys
from gvm_stream.tasks.images.content import file_content
from gvm_stream.models.vision.image_decoding import image_size
resource.setrlimit(resource.RLIMIT_AS, (psutil.Process().memory_info().vms + (50 << 20),) * 2)
for path in sorted(pathlib.Path(sys.argv[1]).iterdir()):
    try:
        print(image_size(file_content(path.name, path.parent, urls=False)))
    except ValueError as error:
        print(error)
"""


def test_50_mib_are_enough_to_check_a_50_megapixel_photo_and_to_refuse_what_is_too_large(tmp_path):
    Image.new("L", (8700, 5800)).save(tmp_path / "0.jpg")
    for number, side in enumerate((8000, 9000, 60_000), 1):
        content = saved(SEEN)
        header = b"IHDR" + side.to_bytes(4) * 2 + content[24:29]
        (tmp_path / f"{number}.png").write_bytes(content[:12] + header + zlib.crc32(header).to_bytes(4) + content[33:])
    with (tmp_path / "4.png").open("wb") as file:
        file.truncate(1 << 30)
    said = subprocess.check_output([sys.executable, "-c", CAPPED, tmp_path], text=True, timeout=180).splitlines()
    wanted = ("(8700, 5800)", "more memory", "80,000,000 pixels", "80,000,000 pixels", "64 MiB")
    assert all(words in line for words, line in zip(wanted, said, strict=True)), said
