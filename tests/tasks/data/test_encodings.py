"""A text file is read as it was written, or refused with the cause."""

import gzip

import pytest

from gvm_stream.config import DataSection
from gvm_stream.errors import DataError
from gvm_stream.tasks.data.sources import read_rows

WESTERN = [
    "Où est l'hôtel? À côté",
    "¿Cuántos años tiene María?",
    "Quanto é a ação?",
    "Qual è la metà di 8?",
    "Wie groß ist die Fläche?",
    "Jón á epli og borðar þrjú. Hvað eru mörg eftir?",
    "What is 12 × 4?",  # noqa: RUF001
    "What is 196 ÷ 4?",
    "Solve x² = 9.",
    "What is ½ of £5?",
    "A pen costs £3. How much are two?",
    "José has 3 apples and eats one. How many are left?",
    "Renée buys 3 jalapeños. How many?",
    "A room is 3 m². How large are two?",
    "Tom’s angle is 30°.",  # noqa: RUF001
]
SUMS = [f"What is {n} + 1?" for n in range(2000)]


def table(prompts):
    return "prompt,answer\n" + "".join(f"{prompt},1\n" for prompt in prompts)


def prompts_of(tmp_path, content, name="rows.csv"):
    (tmp_path / name).write_bytes(gzip.compress(content) if name.endswith(".gz") else content)
    return [row.prompt for row in read_rows(DataSection(train=str(tmp_path / name), source="csv"), "train")]


@pytest.mark.parametrize("prompt", WESTERN)
def test_windows_1252_is_read_without_a_warning(tmp_path, caplog, prompt):
    for prompts in ([prompt], [prompt] * 30, [*SUMS, prompt]):
        assert prompts_of(tmp_path, table(prompts).encode("cp1252")) == prompts
    assert not caplog.messages


@pytest.mark.parametrize(
    ("prompt", "encoding"),
    [
        ("Ile jabłek ma Małgosia?", "cp1250"),
        ("Kolik jablek má každý?", "cp1250"),
        ("Hány almája van Győzőnek?", "cp1250"),
        ("Doğru cevap kaç?", "cp1254"),
        ("Kiek obuolių liko iš jų?", "cp1257"),
        ("Реши 1+1", "cp1251"),
        ("Πόσο κάνει 1+1;", "cp1253"),
        ("Wie groß ist die Fläche?", "mac_roman"),
        ("Wie groß ist die Fläche?", "cp850"),
        ("What is 196 ÷ 4?", "mac_roman"),
        ("What is 196 ÷ 4?", "gbk"),
    ],
)
def test_another_code_page_is_refused_with_its_cause_however_late_it_shows(tmp_path, prompt, encoding):
    for before in ([], SUMS):
        with pytest.raises(DataError, match=r"not encoded as UTF-8 .* not clearly Windows-1252; save it as UTF-8"):
            prompts_of(tmp_path, table([*before, *[prompt] * 30]).encode(encoding))


@pytest.mark.parametrize("prompt", WESTERN)
def test_utf_8_after_a_row_in_windows_1252_is_refused(tmp_path, prompt):
    content = table(["A café has 3 cakes.", *SUMS]).encode("cp1252") + f"{prompt},1\n".encode()
    with pytest.raises(DataError, match="save it as UTF-8"):
        prompts_of(tmp_path, content)


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
@pytest.mark.parametrize("name", ["rows.csv", "rows.csv.gz"])
def test_the_only_accents_may_come_late(tmp_path, name, encoding):
    prompts = ["x" * (3 << 20), "Où est l'hôtel?"]
    assert prompts_of(tmp_path, table(prompts).encode(encoding), name) == prompts


@pytest.mark.parametrize(
    "prompt", ["Ã©Â¿\ufffd\x81§¶Ж中" * 20, "<meta charset=gb2312>", "<meta charset=cp1252>é", "%PDF-1 é", "\x1b[0m\x01"]
)
def test_utf_8_is_utf_8_whatever_it_looks_like(tmp_path, prompt):
    assert prompts_of(tmp_path, table([prompt]).encode()) == [prompt]
