"""Samples against enumerated probabilities."""

from collections import Counter

import torch


def enumerated(next_token, length, stops=(), said=(), probability=1.0):
    """Return the responses with a probability above 0.002. `next_token` gives the probabilities after a prefix."""
    if len(said) == length or (said and said[-1] in stops):
        return {said: probability}
    found = {}
    for token, share in enumerate(next_token(said).tolist()):
        if probability * share > 0.002:
            found |= enumerated(next_token, length, stops, (*said, token), probability * share)
    return found


def assert_distributed(samples, probabilities):
    """Pearson's chi-squared test at the level 1e-5, with one class for all rare outcomes."""
    counts, size = Counter(samples), len(samples)
    classes = [(counts[one], size * share) for one, share in probabilities.items() if size * share >= 5]
    assert classes, "too few samples"
    classes.append((size - sum(seen for seen, _ in classes), size - sum(expected for _, expected in classes)))
    statistic = sum((seen - expected) ** 2 / max(expected, 5) for seen, expected in classes)
    assert torch.special.gammaincc(*torch.tensor([len(classes) - 1, statistic]) / 2) > 1e-5, classes
