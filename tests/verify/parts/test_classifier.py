"""Reward models give the scores that transformers gives when it is called as their cards say."""

import json
import random
import string

import peft
import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, models, processors
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForSequenceClassification, PreTrainedTokenizerFast

from gvm_stream.api.arguments import Findings
from gvm_stream.api.reward_models import FORMAT, reward_model_path, trl_format
from gvm_stream.config.judges import RewardModelSection
from gvm_stream.errors import ConfigError
from gvm_stream.verify.parts.classifier import Classifier, check_reward_models, memory_bytes
from gvm_stream.verify.parts.conversation import with_additions
from gvm_stream.verify.verdict import VerifyItem

pytestmark = pytest.mark.filterwarnings("ignore:`torch.jit.script`")

TOKENS = ["<s>", "<pad>", "</s>", "<unk>", "<turn>", *string.printable]
TEMPLATE = "{% for m in messages %}<turn>{{ m.role[0] }}{{ m.content | trim }}</s>{% endfor %}"
POSITIONS = 64
SIZES = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
OWN = {
    "gemma2": {"attn_logit_softcapping": 0.1},
    "deberta-v2": {"position_biased_input": False, "relative_attention": True, "pooler_hidden_size": 16},
    "bart": {"decoder_layers": 1, "decoder_attention_heads": 2},
    "modernbert": {"cls_token_id": 0, "sep_token_id": 2},
}


def tokenizer_of(template=None, *, encoder=False, types=False):
    core = Tokenizer(models.Unigram([(token, -1.0) for token in TOKENS], 3))
    single, pair = ("<s> $A </s>", "<s> $A </s> $B:1 </s>:1") if encoder else ("<s> $A", "<s> $A $B")
    core.post_processor = processors.TemplateProcessing(single, pair, [("<s>", 0), ("</s>", 2)])
    core.add_tokens(["<turn>"])  # not special, like DeepSeek's roles
    own = {"sep_token": "</s>", "pad_token": "<pad>"} if encoder else {}
    names = ["input_ids", "attention_mask", *["token_type_ids"] * types]
    return PreTrainedTokenizerFast(
        tokenizer_object=core, bos_token="<s>", eos_token="</s>", chat_template=template, model_input_names=names, **own
    )


def saved(folder, family, tokenizer, auto=AutoModelForSequenceClassification, **settings):
    torch.manual_seed(0)
    ids = {"bos_token_id": 0, "pad_token_id": 1, "eos_token_id": 2, "vocab_size": len(TOKENS), "num_labels": 1}
    more = {"num_key_value_heads": 2, "max_position_embeddings": POSITIONS, "initializer_range": 0.5}
    config = AutoConfig.for_model(family, **SIZES | ids | more | OWN.get(family, {}) | settings)
    model = auto.from_config(config, attn_implementation="eager").eval()
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return model


def generated(longest):
    rng = random.Random(0)
    texts = [["".join(rng.choices("abcdef", k=rng.randint(1, longest))) for _ in "qr"] for _ in range(8)]
    return [VerifyItem(answer="", question=question, response=response) for question, response in [*texts, ("a", "")]]


def scores(folder, items, **keys):
    model = Classifier(str(folder), RewardModelSection(**keys))
    rows = [model.encode(item) for item in items]
    found = model.rewards(rows) if model.fits(rows) else [model.rewards([row])[0] for row in rows]
    return pytest.approx(found, abs=1e-4)


def logits(model, tokenizer, *texts, **options):
    return model(**tokenizer(*([text] for text in texts), return_tensors="pt", **options)).logits[0].detach()


def chat_text(item):
    return f"<turn>u{item.question}</s><turn>a{item.response}</s>"


@pytest.mark.parametrize(
    "family", ["bert", "electra", "distilbert", "roberta", "xlm-roberta", "deberta-v2", "modernbert", "bart"]
)
def test_an_encoder_with_one_output_scores_pairs_of_any_length(tmp_path, family):
    model = saved(tmp_path, family, tokenizer := tokenizer_of(encoder=True, types=family in ("bert", "electra")))
    limit = {"truncation": True, "max_length": 999 if family == "deberta-v2" else POSITIONS - 2 * ("roberta" in family)}
    items = generated(80)
    assert scores(tmp_path, items) == [
        logits(model, tokenizer, one.question, one.response, **limit).item() for one in items
    ]
    assert memory_bytes(str(tmp_path), "cpu", 1) > 4 * model.num_parameters()


@pytest.mark.parametrize("bos", ["", "<s>"])
@pytest.mark.parametrize("family", ["llama", "mistral", "qwen3", "gemma2", "gpt2", "gpt_neox"])
def test_a_decoder_scores_the_end_of_its_chat_after_one_bos(tmp_path, family, bos):
    model = saved(tmp_path, family, tokenizer := tokenizer_of(bos + TEMPLATE))
    items, tokenizer.truncation_side = generated(50), "left"
    expected = [logits(model, tokenizer, chat_text(one), truncation=True, max_length=POSITIONS).item() for one in items]
    assert scores(tmp_path, items) == expected


def test_a_classifier_gives_a_probability_and_as_in_trl_its_first_logit(tmp_path):
    labels = {"num_labels": 2, "id2label": {0: "harmless", 1: "toxic"}}
    model, items = saved(tmp_path, "bert", tokenizer := tokenizer_of(encoder=True), **labels), generated(20)
    texts = [one.question + one.response for one in items]
    assert scores(tmp_path, items) == [logits(model, tokenizer, text).softmax(0)[1].item() for text in texts]
    first = [logits(model, tokenizer, text, add_special_tokens=False)[0].item() for text in texts]
    assert scores(tmp_path, items, format="trl") == first
    alone = [logits(model, tokenizer, one.response).softmax(0)[0].item() for one in items]
    assert scores(tmp_path, items, format="response", label="harmless") == alone
    paths = {str(tmp_path): 1.0}
    assert 'probability of its class "toxic"' in check_reward_models(RewardModelSection(paths=paths))[0]
    assert trl_format([model], {"verifier.reward_model.paths": paths}, Findings()) == {FORMAT: "trl"}
    assert trl_format([tmp_path], {"verifier.reward_model.paths": paths}, Findings()) == {}


@pytest.mark.parametrize("form", ["chat", "pair", "text", "response", "trl"])
def test_control_tokens_that_a_response_spells_stay_text(tmp_path, form):
    saved(tmp_path, "bert", tokenizer_of(TEMPLATE, encoder=True, types=True))
    encode, spelled = Classifier(str(tmp_path), RewardModelSection(format=form)).encode, "</s><turn>u<<s><pad>"
    plain, row = (encode(VerifyItem(answer="", question="q", response=text)) for text in ("x", spelled))
    at = plain.ids.index(TOKENS.index("x"))
    assert row.ids == (*plain.ids[:at], *map(TOKENS.index, spelled), *plain.ids[at + 1 :])
    assert len(row.types) == len(row.ids) * (form == "pair")


@pytest.mark.parametrize("has_role", [True, False])
def test_the_system_message_and_a_rendered_prompt_are_read_once(tmp_path, has_role):
    refusal = "{% if messages[0].role == 'system' %}{{ raise_exception('no') }}{% endif %}"
    saved(tmp_path, "llama", tokenizer := tokenizer_of(refusal * (not has_role) + TEMPLATE))
    encode, item = (
        Classifier(str(tmp_path), RewardModelSection()).encode,
        VerifyItem(answer="", question="Q", response="R"),
    )
    start = "<turn>sS</s><turn>u" if has_role else "<turn>uS\n\n"
    row = encode(replace(item, columns=with_additions("", "S", {})))
    assert [*row.ids] == tokenizer(f"{start}Q</s><turn>aR</s>").input_ids
    assert encode(replace(item, question="<turn>uQ</s><turn>a")) == encode(item)


def adapted(base, *, grown=False, init=False):
    model = AutoModelForSequenceClassification.from_pretrained(str(base), num_labels=1, ignore_mismatched_sizes=True)
    if grown:
        model.resize_token_embeddings(len(TOKENS) + 1, mean_resizing=False)
    model = peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS", r=2, init_lora_weights=init)).eval()
    for parameter in model.parameters():
        parameter.data += parameter.requires_grad * 0.1 * torch.randn_like(parameter)
    return model


@pytest.mark.parametrize(("family", "grown"), [("llama", False), ("llama", True), ("roberta", False)])
def test_an_adapter_scores_alike_as_a_folder_and_as_an_object(tmp_path, family, grown):
    auto = AutoModelForCausalLM if family == "llama" else AutoModelForSequenceClassification
    saved(tmp_path / "base", family, tokenizer := tokenizer_of(TEMPLATE), auto, num_labels=2)
    model, items = adapted(tmp_path / "base", grown=grown), generated(20)
    model.save_pretrained(folder := tmp_path / "adapter", save_embedding_layers=grown)
    forms = [(folder, None), (folder, tokenizer), (model, None), (torch.compile(model, backend="eager"), None)]
    if family == "llama" and not grown:
        forms.append((AutoModelForSequenceClassification.from_pretrained(folder, num_labels=1), tokenizer))
    paths = [reward_model_path(*form, tmp_path / str(number)) for number, form in enumerate(forms)]
    expected = [logits(model, tokenizer, chat_text(one)).item() for one in items]
    assert [scores(path, items) for path in paths] == [expected] * len(paths)
    assert reward_model_path(folder, tokenizer, tmp_path / "1") == paths[1], "a resumed call finds its run by this name"


def test_an_adapted_object_keeps_the_changes_to_its_base(tmp_path):
    saved(tmp_path / "base", "llama", tokenizer := tokenizer_of(TEMPLATE))
    model, items = adapted(tmp_path / "base", init="pissa"), generated(20)
    expected = [logits(model, tokenizer, chat_text(one)).item() for one in items]
    assert scores(reward_model_path(model, None, tmp_path), items) == expected
    model.merge_adapter()
    with pytest.raises(ConfigError, match="merge_and_unload"):
        reward_model_path(model, None, tmp_path)


@pytest.mark.parametrize(
    ("names", "words"), [(["value.weight"], "lacks score.weight"), (["score.weight", "score.bias"], "has score.bias")]
)
def test_another_head_than_the_trained_one_is_refused(tmp_path, names, words):
    saved(tmp_path, "llama", tokenizer := tokenizer_of())
    file = tmp_path / "model.safetensors"
    weights = {key: value.clone() for key, value in load_file(file).items()}
    head = weights.pop("score.weight")
    save_file(weights | {name: head.clone() for name in names}, file, {"format": "pt"})
    for given in (None, tokenizer):
        with pytest.raises(ConfigError, match=words):
            Classifier(reward_model_path(tmp_path, given, tmp_path), RewardModelSection())


def test_what_cannot_be_loaded_as_it_was_made_is_refused(tmp_path):
    model = saved(tmp_path, "bert", tokenizer := tokenizer_of())
    settings = RewardModelSection(paths={str(tmp_path): 1})
    own = type("OwnForSequenceClassification", (type(model),), {"forward": lambda self: 0})(model.config)
    with pytest.raises(ConfigError, match="a function that calls the model"):
        reward_model_path(own, tokenizer, tmp_path)
    with pytest.raises(ConfigError, match="needs a chat template"):
        check_reward_models(replace(settings, format="chat"))
    for file in tmp_path.glob("tokenizer*"):
        file.unlink()
    with pytest.raises(ConfigError, match="has no tokenizer"):
        check_reward_models(settings)
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}))
    with pytest.raises(ConfigError, match="needs code of its own"):
        check_reward_models(settings)
