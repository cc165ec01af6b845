from collections import Counter

import pytest

from gvm_stream.stream.weights.transfer_times import TransferTimes


def chosen(path, count, **seconds):
    for _ in range(count):
        times = TransferTimes(path)  # as another process of the host
        form = times.order(list(seconds))[0]
        times.record(form, seconds[form])
        yield form


@pytest.mark.parametrize("seconds", [(20, 7, 3), (20, 7, 120), (4, 7, 12)])
def test_trying_the_slower_forms_costs_little(tmp_path, seconds):
    forms = dict(zip(("adapter", "delta", "whole"), seconds, strict=True))
    assert sum(forms[form] for form in chosen(tmp_path / "times", 300, **forms)) < 1.15 * 300 * min(seconds)


def test_the_choice_follows_a_link_that_changes(tmp_path):
    for whole, fastest in ((3, "whole"), (12, "delta"), (3, "whole")):
        assert Counter(chosen(tmp_path / "times", 60, delta=7, whole=whole))[fastest] > 40


def test_among_negligible_times_the_fewest_bytes_win(tmp_path):
    (tmp_path / "times").write_text("{damaged")
    assert set(chosen(tmp_path / "times", 50, delta=0.5, whole=0.1)) == {"delta"}
