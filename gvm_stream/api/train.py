"""`gvm_stream.train` and its result."""

from __future__ import annotations

import json
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from gvm_stream.api.arguments import OUTPUT_DIR, Arguments, print_notes
from gvm_stream.api.calls import CALL, ROWS, CallRecord, Match, in_folder, own_run, require_result
from gvm_stream.api.data_keys import Data
from gvm_stream.api.keys import Translated, translate
from gvm_stream.api.reward_keys import Reward
from gvm_stream.api.script_check import script_check
from gvm_stream.api.settings import call_origins, new_config, resumed_config
from gvm_stream.api.staging import InputFiles, staging_folder
from gvm_stream.api.trl_notes import differences
from gvm_stream.broker.fingerprints.fingerprint import CODE
from gvm_stream.broker.fingerprints.run import FINGERPRINTS
from gvm_stream.broker.history.verdict import verdict_of
from gvm_stream.broker.resume.allowed_changes import SPOOL
from gvm_stream.broker.resume.more_data import RowsChangedError, add_rows
from gvm_stream.common.files import checkpoint_folders
from gvm_stream.common.kept_models import kept_model
from gvm_stream.common.processes.start_failures import note_releases
from gvm_stream.config.file import load_config
from gvm_stream.config.wording import PYTHON_CALL
from gvm_stream.dependencies.unmatched import hidden_meanwhile
from gvm_stream.errors import ConfigError, DataError, GvmStreamError
from gvm_stream.forks.run_imports import server_for, vllm_server_for
from gvm_stream.models.files import forget_hub_models
from gvm_stream.models.hub import asking_anew, check_hub_for
from gvm_stream.runner.display.progress import ExtraOutput
from gvm_stream.runner.gpus.placement import openmp_for
from gvm_stream.runner.named_checkpoint import require_continuation
from gvm_stream.runner.run import Start, already_done, check_run, placed, supervise
from gvm_stream.runner.run_folder import new_folder, resumed_folder
from gvm_stream.stream.report.heldout_scores import heldout_changes
from gvm_stream.stream.report.migrate import heldout_rewards
from gvm_stream.stream.report.schema import HeldoutChange, rows_by_reason
from gvm_stream.stream.sizing.memory_needs import shape_of
from gvm_stream.tasks.data.context_window import forget_models
from gvm_stream.tasks.images.staged import move_staged_images
from gvm_stream.verify.reward_function import forget_functions

if TYPE_CHECKING:
    import torch
    from torch.nn import Module


@dataclass(frozen=True)
class TrainResult:
    """A finished run, as `train` returns it.

    Example:
        ```python
        result = gvm_stream.train(model, data)
        print(result.greedy_accuracy_before, result.greedy_accuracy_after)
        print(result.run_dir / "report.html")
        ```

    Attributes:
        run_dir: The run directory, which commands such as `gvm-stream eval` take.
        model_path: The last checkpoint, which transformers loads, or peft if it is an adapter. It has the float32
            master weights; for bfloat16, use `save_model`.
        best_model_path: The trained model with the highest held-out accuracy, or reward where nothing is a success.
            Its lead may be chance: prefer `model_path` unless the summary names a best model. Without held-out prompts,
            it is the last. If even this one is worse than the first model, see `harm`.
        accuracy_before: The sampled held-out accuracy before training, from 0 to 1, or None without a valid evaluation.
        accuracy_after: The same after training.
        report: The content of report.json.
        left_out: The number of rows that were left out or changed, by reason. `report["left_out"]` has the details.
        reward_before: The mean held-out reward before training, or None without a valid evaluation.
        reward_after: The same after training.
        greedy_accuracy_before: The held-out accuracy before training with greedy decoding, by which the summary judges
            the run. It is None if `eval.temperature` was set, or if the model thinks.
        greedy_accuracy_after: The same after training.
        changes: The change of `accuracy`, `reward`, `greedy_accuracy` and `greedy_reward`, paired by prompt: its
            `mean`, and the `low` and `high` end of its 95 % interval.
        only_sampled_rose: Whether the sampled score rose by more than its error and the greedy one did not. It is
            False under a reward for variety, which greedy decoding cannot earn.
        harm: A notice if the last model is worse on the held-out prompts than the first, beyond the interval of the
            change. It gives the likely cause and says where the best model is. Otherwise it is empty.
    """

    run_dir: Path
    model_path: Path
    best_model_path: Path
    accuracy_before: float | None
    accuracy_after: float | None
    report: dict[str, Any] = field(repr=False)
    left_out: dict[str, int] = field(default_factory=dict)
    reward_before: float | None = None
    reward_after: float | None = None
    greedy_accuracy_before: float | None = None
    greedy_accuracy_after: float | None = None
    changes: dict[str, HeldoutChange] = field(default_factory=dict)
    only_sampled_rose: bool = False
    harm: str = ""

    def save_model(self, output_dir: str | PathLike[str] | None = None, dtype: str | torch.dtype | None = None) -> Path:
        """Export the last model with its tokenizer, or its adapter if it was trained with LoRA.

        If training has harmed the model, the notice in `harm` is printed as a warning.

        Example:
            ```python
            folder = result.save_model("my-model")
            model = transformers.AutoModelForCausalLM.from_pretrained(folder)
            ```

        Args:
            output_dir: The folder to write to. A model in it is replaced, and other files stay. By default, and in
                the place of a run directory, which has a config.json of its own, it is `run_dir/model`.
            dtype: The type in which the model will be served: `"bfloat16"`, `"float16"` or `"float32"`. The default
                is that of the original's files. With a dtype, an adapter is merged into the weights.

        Returns:
            The absolute path of the folder.

        Raises:
            ConfigError: The run has no checkpoint any more, or the folder cannot be written.
            ModelError: The weights cannot be loaded or saved.
        """
        from gvm_stream.models.dtypes import DTYPES
        from gvm_stream.runner.export import export

        name = None if dtype is None else str(dtype).removeprefix("torch.")
        if name not in (None, *DTYPES):
            raise ConfigError(f"dtype = {dtype!r} in save_model: expected one of {', '.join(DTYPES)}")
        folder, config = Path(output_dir or self.run_dir).absolute(), load_config(self.run_dir)
        if all((folder / file).exists() for file in ("report.json", "config.json", "checkpoints")):
            folder = self.run_dir / "model"
        with hidden_meanwhile():
            adapter = bool(config.learner.lora_rank) and not name
            export(config, self.run_dir, folder, adapter=adapter, dtype=name, overwrite=True)
        return folder


def train(
    model: str | PathLike[str] | Module,
    data: Data | Mapping[str, Data] | None = None,
    reward: Reward | None = None,
    *,
    agent: Callable[..., Awaitable[object]] | str | None = None,
    recipe: str | None = None,
    eval_data: Data | None = None,
    output_dir: str | PathLike[str] = OUTPUT_DIR,
    resume: bool | str | PathLike[str] = False,
    config: Mapping[str, object] | None = None,
    args: object = None,
    peft_config: object = None,
    show_prints: bool = False,
    show_completions: int = 0,
    **keys: object,
) -> TrainResult:
    """Train a language model with reinforcement learning on this machine, and return when the run has ended.

    Example:
        ```python
        import gvm_stream

        def correct(response, answer):
            return float(response.strip(" .").split()[-1:] == [answer])

        rows = [{"prompt": f"What is {a} + {b}?", "answer": str(a + b)} for a in range(30) for b in range(30)]
        result = gvm_stream.train("HuggingFaceTB/SmolLM2-135M-Instruct", rows, correct, steps=10, max_tokens=96)
        print(result.greedy_accuracy_before, result.greedy_accuracy_after)
        result.save_model("my-model")
        ```

    Only `model` and `data` are required. The other settings are chosen from the model, the data and the machine, and
    `inputs/run.toml` in the run directory gives the reason for each. `logs/train.log` has all notices. GPUs are used if
    there are any. The call starts its own processes, so use plain `python` or a notebook, not torchrun or accelerate.

    Args:
        model: A name on the Hugging Face hub, a folder, or a loaded model of transformers or peft. A loaded model has
            the trained weights afterwards. The directory of a run stands for its newest checkpoint.
        data: A list of dicts, a `Dataset`, a `DatasetDict`, a data frame, a file (such as JSON Lines, CSV or Parquet)
            or a name on the hub. Several sources are a pattern of files, a list of files, or a dict of data sets by
            name. A row has a `prompt`, which is a text or a list of chat messages, and an `answer` if the reward needs
            one. Other usual names are recognised, or given as `prompt_column` and `answer_column`.
        reward: A function, a built-in verifier (such as `"math"`, `"exact"`, `"choice"` or `"code"`), a reward model,
            a list of these to add up, or a dict of them with their weights. By default, a verifier is chosen that
            fits the answers. A function returns a number, and gets what its parameters name: `response`, `answer`,
            `prompt` or any column. Functions for TRL, which take `completions` and return a list, and those for verl
            work too. Functions run in other processes, so they cannot change variables of the script.
        agent: A function `async fn(row, client)` that plays a rollout, and reaches the model through its `AsyncOpenAI`
            client. It returns the reward or, if `reward` is given, the response to judge (docs/environments.md).
        recipe: The training method, such as `"recommended"`, `"grpo"`, `"dapo"` or `"rloo"`. The default is
            `"recommended"`. With arguments of TRL, the method is TRL's.
        eval_data: Held-out rows, in the forms of `data`. By default, they are its validation or test split, or else a
            share of its rows. With `heldout_share=0`, or a single task, there are none and nothing is evaluated.
        output_dir: The run directory, for checkpoints, logs and `report.html`. A number is added if it is taken.
        resume: Whether to continue the run that this call has made in `output_dir`. If there is no run, one begins.
            Budgets and settings such as `lr` may change, and `data` may have further rows. The model, the earlier
            rows, the recipe, the seed, the list of rewards and some other keys may not (docs/operating.md#resuming). A
            path inside a run chooses that one. A checkpoint other than the newest is refused: give it as the `model`
            of a new run.
        config: Any keys of the configuration by their whole names, such as `{"eval.temperature": 0}`.
        args: A `GRPOConfig` of TRL. A field without a counterpart is refused, or reported as ignored.
        peft_config: A `LoraConfig` of peft, to train an adapter.
        show_prints: Whether to show what reward functions print.
        show_completions: The number of rollouts of recent batches to show during the run.
        **keys: Keys of the configuration without their section. The usual ones are `steps` (batches; 100 unless
            `epochs`, `max_seconds` or another budget ends the run), `lr` (measured if not given), `max_tokens`,
            `prompts_per_step`, `rollouts_per_prompt`, `temperature`, `lora_rank` and `seed`. `variance_target=0.5`
            samples each prompt until the gradient has half the sampling variance of equal groups. The fields of
            `GRPOConfig` are taken too, and so are these arguments of `GRPOTrainer`: `train_dataset`, `eval_dataset`,
            `reward_funcs`, `processing_class`, `reward_processing_classes`, `quantization_config` and `tools`.

    Returns:
        A `TrainResult` with the paths of the last and the best model, and the held-out scores before and after.

    Raises:
        ConfigError: An argument is wrong, or the run does not fit this machine. A refused call changes no file.
        DataError: The rows cannot be read or used.
        GvmStreamError: The model cannot be loaded, or the run has failed. This is the base class of all errors in
            `gvm_stream.errors`.
        KeyboardInterrupt: The run was interrupted, and has saved a checkpoint. `resume=True` continues it.
    """
    if not isinstance(output_dir, str | PathLike):
        raise ConfigError(f"output_dir = {output_dir!r}: expected the path of a folder")
    asked = None if output_dir is OUTPUT_DIR else output_dir
    keys |= {} if agent is None else {"agent": agent}
    arguments = Arguments(model, data, reward, eval_data, recipe, asked, resume, config, args, peft_config, keys)
    extra = ExtraOutput(show_prints, show_completions)
    for forget in (forget_functions, forget_models, forget_hub_models, shape_of.cache_clear):
        forget()  # the user may have corrected files
    if torch := sys.modules.get("torch"):
        torch.cuda.empty_cache()  # or the memory of deleted models would count as used
    with hidden_meanwhile(), _noting_releases(), asking_anew(), ExitStack() as held:
        check_hub_for(model, data, eval_data)
        with staging_folder(Path(output_dir).absolute()) as staging:
            given = translate(arguments, staging)
            wanted = Path(given.output_dir or OUTPUT_DIR).absolute()
            call, match = own_run(given, wanted)
            for argument, path in given.named.items():
                require_continuation(argument, path, match.folder if match else None)
            folder = held.enter_context(resumed_folder(match.folder) if match else new_folder(wanted))
            inputs = InputFiles(folder)
            inputs.take(staging)
        given.keys = in_folder(given.keys, folder)
        extra = extra if show_completions else ExtraOutput(show_prints, given.show_completions)
        with script_check(given.keys) as check, _fork_servers(given.keys) as vllm_server:
            interrupted = _run(given, call, match, inputs, replace(extra, check=check), vllm_server)
        if interrupted:
            raise KeyboardInterrupt(f"the run in {folder} is stopped; the same call with resume=True continues it")
        result = _result(folder)
        if given.origin:
            from gvm_stream.api.model_objects import update

            origin = given.origin._replace(source=kept_model(folder, str(given.keys["model.path"])))
            update(model, origin, result.model_path, result.report["config"]["model"]["dtype"])
    return result


def _run(
    given: Translated, call: CallRecord, match: Match | None, inputs: InputFiles, extra: ExtraOutput, vllm_server: str
) -> bool:
    """Run to the end, and return True if the run was interrupted. The `inputs` stay only if it has started."""
    folder, kept = inputs.folder.parent, False
    held = ExitStack()
    try:
        print_notes(given.notes)
        notes: list[str] = []
        settings = resumed_config(given.keys, match, inputs, notes) if match else new_config(given.keys, inputs, notes)
        if match and (folder / FINGERPRINTS).exists():  # the run knows its reward: a command may have resumed it since
            match = match._replace(changed=[key for key in match.changed if key != CODE])
        if match and (done := already_done(settings, folder)):
            match = match._replace(changed=[key for key in match.changed if key != ROWS])  # none was added
            require_result(match, done.partition("\n")[0])
            inputs.keep_lacking_functions()
            sys.stdout.write(f"{done}\n")
            return False
        if given.trl:
            notes += differences(settings, given.trl)
        print_notes(notes)
        resume = folder if match else None
        start = Start(check_run(settings, resume, decided=not match), held.enter_context(placed(settings, resume)))
        start.changes.extend(add_rows(settings, folder) if match else [])
        asked = match.before.output_dir if match and match.before else call.output_dir
        inputs.write(CALL.name, msgspec.json.encode(msgspec.structs.replace(call, output_dir=asked)))
        if match:  # a new run does this when it prepares its prompts
            move_staged_images(folder)
        kept = True
        lines, origins = not sys.stdout.isatty(), call_origins(settings, given.keys, given.of_trl, inputs)
        return bool(
            supervise(
                settings,
                start,
                resume=resume,
                plain=lines,
                embedded=True,
                extra=extra,
                wording=PYTHON_CALL,
                origins=origins,
                notes=[*given.notes, *notes],
                vllm_server=vllm_server,
            )
        )
    except RowsChangedError as error:
        raise DataError(
            f"resume=True, but the call has other rows in data than the run in {folder} began with: {error.cause}; "
            "expected the same rows and any further ones, or resume=False or another output_dir for a new run"
        ) from error
    except DataError:
        kept = kept and (folder / SPOOL).exists()
        raise
    finally:
        held.close()
        if not kept:
            inputs.undo()


@contextmanager
def _fork_servers(keys: Mapping[str, object]) -> Iterator[str]:
    """Have the servers of a call while the block runs, and give the one for producers with vLLM."""
    environment = {key.partition(".")[2]: value for key, value in keys.items() if key.startswith("environment.")}
    variables = openmp_for(_given_threads(keys))
    with server_for(variables, environment, images=True), vllm_server_for(variables, keys) as vllm_server:
        yield vllm_server


def _given_threads(keys: Mapping[str, object]) -> int:
    """Return the least number of threads that compute in the run of these keys, which are not checked yet."""
    values = (keys.get(key) for key in ("learner.threads", "learner.ranks", "producer.threads", "run.producers"))
    of_rank, ranks, of_producer, producers = (value if isinstance(value, int) else 1 for value in values)
    return of_rank * (ranks or 1) + of_producer * producers


def _result(folder: Path) -> TrainResult:
    report = json.loads((folder / "report.json").read_bytes())
    last, best = checkpoint_folders(folder / "checkpoints")[-1][1], folder / "checkpoints" / "best"
    accuracies: tuple[float | None, float | None] = report["heldout_before"], report["heldout_after"]
    before, after = heldout_rewards(report)
    best = best if best.is_dir() else last
    greedy = report.get("heldout_greedy", (None, None))
    changes = {} if None in accuracies else heldout_changes(report)
    verdict = verdict_of(report)
    return TrainResult(
        folder,
        last,
        best,
        *accuracies,
        report,
        rows_by_reason(report),
        before,
        after,
        greedy[0],
        greedy[1],
        changes,
        bool(changes) and verdict.only_sampled_rose,
        verdict.harm,
    )


@contextmanager
def _noting_releases() -> Iterator[None]:
    """Add the releases of the packages involved to an unexpected exception."""
    try:
        yield
    except GvmStreamError:
        raise
    except Exception as error:
        note_releases(error)
        raise
