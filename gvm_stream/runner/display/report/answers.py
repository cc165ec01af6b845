"""The first screen of the report: whether the model learned, what allocation saved, which rows to check, and what to
change next."""

from __future__ import annotations

from collections import Counter

from gvm_stream.broker.history.suspects import CAUSES, REPORTED
from gvm_stream.broker.history.verdict import RunFinding, RunVerdict, verdict_of
from gvm_stream.runner.display import allocation, sources
from gvm_stream.runner.display.causes import causes
from gvm_stream.runner.display.report.conclusions import NOT_MEASURED, Conclusion, Tone, allocation_helps, bottleneck
from gvm_stream.runner.display.report.variance import variance_verdicts
from gvm_stream.runner.display.terminal import counted
from gvm_stream.stream.report.heldout_scores import measure_of
from gvm_stream.stream.report.schema import RowToCheck, RunReport, rows_by_reason

TONES: dict[RunFinding, Tone] = {RunFinding.IMPROVED: "good", RunFinding.WORSE: "bad"}
SHOWN_ROWS, SHOWN_CHARACTERS = 3, 40
WHY_ACTIVE = "Active ones have mixed outcomes to learn from; solved ones nearly always pass, and hopeless ones fail."
NO_SAVING = "One run cannot tell what it would have cost without allocation. `gvm-stream compare FILE` measures that."


def answers(report: RunReport) -> list[Conclusion]:
    verdict = verdict_of(report)
    return [learned(verdict), saved(report), rows_to_check(report), next_change(report, verdict)]


def learned(verdict: RunVerdict) -> Conclusion:
    return Conclusion(
        "Did it learn?",
        verdict.finding.value,
        TONES.get(verdict.finding, "unclear"),
        f"{_sentence(verdict.evidence)} {verdict.note}".strip(),
        points=[_sentence(score) for score in verdict.other_scores],
    )


def saved(report: RunReport) -> Conclusion:
    """A single run can measure signal and noise against its control groups, but not how fast it would have learned
    without allocation."""
    is_uniform = report["allocation"]["policy"] == "uniform"
    gain = allocation_helps(report) if is_uniform else _with_sources(allocation_helps(report), report)
    points = [*gain.points]
    variance = allocation.overall_variance(report)
    if variance and variance.same_cost and (measured := allocation.measured(variance.same_cost)):
        points.append(f"The gradient's sampling variance was {measured} times that of uniform groups at the same cost.")
    tokens = report["tokens"]
    if left_out := tokens.get("left_out"):
        share = left_out / (left_out + tokens["trained"])
        points.append(f"Subsampling spared the learner {share:.0%} of the tokens that had a gradient.")
    return gain._replace(points=points, advice="" if is_uniform else NO_SAVING)


def _with_sources(gain: Conclusion, report: RunReport) -> Conclusion:
    """Add where the tokens of a mixture went. That is the answer if the gain is not known, as when so many prompts are
    solved or hopeless that the control groups seldom have mixed rewards."""
    mixture = next(iter(sources.mixtures(report)), None)
    if mixture is None or not mixture.without_signal:
        return gain
    points = [f"{label}: {text}." for label, text in sources.by_state(mixture, measure_of(report))]
    found = f"The data has {sources.overview(mixture)}. {WHY_ACTIVE}"
    active = mixture.in_states("active")
    # Where most sources are hardly sampled, those that have a state got more than their share by chance alone.
    is_told = sources.prompt_share(mixture.in_states(None)) < sources.prompt_share(mixture.sources) / 2
    if not (gain.answer == NOT_MEASURED and active and is_told):
        return gain._replace(text=f"{gain.text} {found}", points=points)
    tokens, prompts = sources.token_share(active), sources.prompt_share(active)
    answer = f"Active sources got {tokens / prompts:.1f} times their share of the tokens"
    return gain._replace(answer=answer, text=found, points=[*points, gain.text])


def rows_to_check(report: RunReport) -> Conclusion:
    question, rows = "Which rows need a look?", report.get("rows_to_check")
    unused = sum(number for reason, number in rows_by_reason(report).items() if reason != "not_evaluated")
    advice = f"{counted(unused, 'row')} of the data had to be left out or changed; see Rows, below." if unused else ""
    if rows is None:
        return Conclusion(question, "Not recorded", "unclear", "The report is of an earlier version.", advice)
    suspect = [row for row in rows if row["cause"] != "hard"]
    if not suspect:
        text = "No row was set aside, and none stands out from similar prompts."
        if rows:
            text += " Those that were never solved are under Rows, below."
        return Conclusion(question, "No row stands out", "unclear" if unused else "good", text, advice)
    kinds, reasons = Counter(row["cause"] for row in suspect), []
    if kinds["set_aside"]:
        reasons.append(f"{kinds['set_aside']} had to be set aside.")
    if kinds["wrong_gold"]:
        reasons.append(
            f"In {kinds['wrong_gold']}, the model keeps giving one answer that is not the gold answer. Models repeat "
            "their own mistakes too, so solve a row yourself before you change it."
        )
    return Conclusion(
        question,
        f"{REPORTED} rows or more" if len(suspect) == REPORTED else counted(len(suspect), "row"),
        "unclear",
        " ".join(reasons),
        f"{advice} `gvm-stream prompts` lists all rows.".strip(),
        [_row_in_words(row) for row in suspect[:SHOWN_ROWS]],
    )


def _row_in_words(row: RowToCheck) -> str:
    def quoted(text: str) -> str:
        return f"“{text[:SHOWN_CHARACTERS]}…”" if len(text) > SHOWN_CHARACTERS else f"“{text}”"

    start = f"{row['id']}, {quoted(row['prompt'])}"
    if row["cause"] == "wrong_gold":
        return f"{start}: the gold is {quoted(row['answer'])}, the model says {quoted(row['rejected_answer'] or '')}"
    return f"{start}: {CAUSES[row['cause']]}, since {row['why']}"


def next_change(report: RunReport, verdict: RunVerdict) -> Conclusion:
    """Faults come first. Advice on allocation and speed would only distract from them."""
    question = "What should change next?"
    found = causes(report, verdict)
    warnings = [_sentence(f"{cause.label}: {cause.text}") for cause in found]
    advice = [verdict.advice] if verdict.advice else []
    if report["outcome"] == "failed":
        resume = "If the run has kept its state, a resume then continues it."
        points = [_sentence(report["reason"]), *warnings, *advice]
        return Conclusion(question, "Mend what stopped the run", "bad", "", resume, points)
    if verdict.finding is RunFinding.WORSE:
        return Conclusion(question, "Mend the cause of the fall", "bad", verdict.advice, points=warnings)
    if faults := [cause for cause in found if cause.is_fault]:
        answer = faults[0].remedy or f"Look into {counted(len(faults), 'warning')}"
        return Conclusion(question, answer, "bad", "", points=warnings + advice)
    if report["outcome"] == "interrupted":
        text = "No fault was found so far. A resume continues the run."
        return Conclusion(question, "Finish the run", "unclear", text, points=advice)
    if found:
        return Conclusion(question, found[0].remedy, "unclear", warnings[0])
    tuning = [one.advice for one in (allocation_helps(report), *variance_verdicts(report)) if one.tone == "bad"]
    points = [*advice, *tuning, bottleneck(report).advice]
    if verdict.finding is RunFinding.IMPROVED:
        return Conclusion(
            question, "Nothing needs to change", "good", "No fault was found.", points=[*filter(None, points)]
        )
    text = "No fault was found, but the model is not shown to have learned."
    return Conclusion(question, "Get a clear result first", "unclear", text, points=[*filter(None, points)])


def _sentence(text: str) -> str:
    return f"{text[:1].upper()}{text[1:].removesuffix('.')}."
