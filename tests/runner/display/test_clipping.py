"""The summary's line on gradient clipping."""

from gvm_stream.runner.display.warnings import clipping_warning


def report(limit, batches):
    steps = [{"trained": True, "stats": {"grad_norm": norm, "clipped_share": share}} for norm, share in batches]
    return {"config": {"learner": {"max_grad_norm": limit}}, "history": {"steps": steps}}


def test_a_few_large_gradients_that_were_clipped_are_reported_by_their_size():
    assert clipping_warning(report("auto", [(1.0, 0.0)] * 50 + [(50.0, 0.9)])).startswith("45% of the gradients'")


def test_a_usual_outlier_and_a_given_limit_get_no_line():
    assert not clipping_warning(report("auto", [(1.0, 0.0)] * 50 + [(8.0, 0.4)]))
    assert not clipping_warning(report(1.0, [(20.0, 0.95)] * 50))
