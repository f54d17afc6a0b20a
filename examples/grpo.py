"""Reinforcement learning of a language model with GRPO (Shao et al. 2024) and LoRA. Requires the `pretrained` extra.

    weft run examples/grpo.py --workers 2
    weft run examples/grpo.py --workers 2 --data questions.jsonl -t model=my-model

The data is JSON Lines or a table with prompt and answer. Replace `reward` with your own verifier or reward model.
Without --data, the model learns to say one word and nothing else. The reference policy is the model without its
adapter, so merge an earlier adapter into the model first (docs/pretrained.md).

Watch the reward instead of the loss. The advantages of a group sum to zero, so the value of the loss is only the KL
penalty, which starts at 0 and rises as the policy learns.
"""

import itertools
import random
import re
from collections import Counter
from functools import cached_property
from typing import Annotated

import peft
import torch
import torch.nn.functional as F
import transformers
from torch.nn.utils.rnn import pad_sequence

import weft
from weft.data import Schema, Shards

WORDS = "apple bird book cloud door fish house moon river ship stone tree"

transformers.logging.disable_progress_bar()


class GRPO(weft.Task):
    defaults = weft.Defaults(batch=4, epochs=1)  # a batch counts prompts, and each gets `group_size` completions
    metric_goals = {"reward": "max"}

    def __init__(
        self,
        model: Annotated[str, "a name on the Hugging Face hub, or a folder"] = "HuggingFaceTB/SmolLM2-135M-Instruct",
        data: Annotated[str, "JSON Lines or a table with prompt and answer; default: generated prompts"] = "",
        system: Annotated[str, "the system message, or empty for the model's own"] = "Be brief.",
        group_size: Annotated[int, "the number of completions that are sampled for each prompt"] = 6,
        temperature: float = 0.8,
        beta: Annotated[float, "the weight of the KL penalty"] = 0.04,
        lr: Annotated[float | None, "default: 1e-5, or 1e-3 for the generated prompts"] = None,
        max_prompt_tokens: Annotated[int, "longer prompts lose their beginning"] = 512,
        max_completion_tokens: Annotated[int | None, "default: 256, or 6 for the generated prompts"] = None,
    ):
        if group_size < 2:
            raise weft.ConfigError(f"group_size={group_size} leaves no completions to compare. Use at least 2.")
        self.source = model
        self.file = data
        self.system = system
        self.group_size = group_size
        self.temperature = temperature
        self.beta = beta
        default_lr = 1e-5 if data else 1e-3
        self.lr = default_lr if lr is None else lr
        self.max_prompt_tokens = max_prompt_tokens
        self.max_completion_tokens = max_completion_tokens or (256 if data else 6)

    @cached_property
    def tokenizer(self):
        return transformers.AutoTokenizer.from_pretrained(self.source)

    def model(self):
        model = transformers.AutoModelForCausalLM.from_pretrained(self.source, dtype=torch.float32)
        for module in model.modules():
            if isinstance(module, torch.nn.Dropout):
                module.p = 0.0  # the policy that samples must be the one that is scored
        # Drop the model's own settings, such as top_p or a repetition penalty, for the same reason.
        end = self.tokenizer.eos_token_id
        model.generation_config = transformers.GenerationConfig(eos_token_id=end, pad_token_id=end)
        lora = peft.LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
        return peft.get_peft_model(model, lora).train()

    def data(self):
        rows = read_questions(self.file) if self.file else questions()
        examples = [(self.encode(prompt), answer) for prompt, answer in rows]
        random.Random(0).shuffle(examples)
        return examples[len(examples) // 5 :], examples[: len(examples) // 5]

    def encode(self, prompt):
        if self.tokenizer.chat_template:
            messages = [{"role": "system", "content": self.system}] if self.system else []
            messages.append({"role": "user", "content": prompt})
            tokens = self.tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
        else:
            tokens = self.tokenizer.encode(f"{self.system}\n{prompt}\n")
        return torch.tensor(tokens[-self.max_prompt_tokens :])

    def collate(self, examples):
        prompts, answers = zip(*examples, strict=True)
        masks = [torch.ones_like(prompt) for prompt in prompts]
        return {  # padded on the left, because generation continues on the right
            "prompts": pad_sequence(prompts, batch_first=True, padding_side="left"),
            "mask": pad_sequence(masks, batch_first=True, padding_side="left"),
            "answers": list(answers),
        }

    def num_examples(self, batch):
        # The loss is a mean over prompts. It cannot be one over all tokens, because Weft counts before they are sampled.
        return len(batch["answers"])

    def reward(self, completion, answer):
        """Return the F1 score of the completion's words, which is 1 if it has the answer's words and no others."""
        given, wanted = (Counter(re.findall(r"\w+", text.lower())) for text in (completion, answer))
        return 2 * (given & wanted).total() / max(given.total() + wanted.total(), 1)

    def rewards(self, completions, answers):
        texts = self.tokenizer.batch_decode(completions, skip_special_tokens=True)
        return [self.reward(text, answer) for text, answer in zip(texts, answers, strict=True)]

    def complete(self, model, prompts, mask, *, sample):
        """Return the new tokens of each prompt. Those that end early are padded with the end token."""
        options = {"do_sample": True, "temperature": self.temperature, "top_k": 0} if sample else {}
        tokens = model.generate(
            input_ids=prompts, attention_mask=mask, max_new_tokens=self.max_completion_tokens, **options
        )
        return tokens[:, prompts.shape[1] :]

    def token_log_probs(self, model, prompts, mask, completions):
        """Return the log-probability with which each token of the completions is sampled."""
        mask = F.pad(mask, (0, completions.shape[1] - 1), value=1)
        logits = model(
            input_ids=torch.cat([prompts, completions[:, :-1]], 1),  # each position predicts the next token
            attention_mask=mask,
            position_ids=(mask.cumsum(1) - 1).clamp(min=0),  # as in generate, the padding takes no positions
            logits_to_keep=completions.shape[1],
            use_cache=False,
        ).logits
        return (logits / self.temperature).log_softmax(2).gather(2, completions[..., None]).squeeze(2)

    def loss(self, model, batch):
        # Sample a group for each prompt. A group is thus never divided among workers or micro-batches.
        prompts = batch["prompts"].repeat_interleave(self.group_size, 0)
        mask = batch["mask"].repeat_interleave(self.group_size, 0)
        answers = [answer for answer in batch["answers"] for _ in range(self.group_size)]
        completions = self.complete(model, prompts, mask, sample=True)  # (prompts * group_size, length)

        with torch.no_grad(), model.disable_adapter():
            reference = self.token_log_probs(model, prompts, mask, completions)
        policy = self.token_log_probs(model, prompts, mask, completions)

        # A completion's advantage is its reward, standardized within its group.
        rewards = policy.new_tensor(self.rewards(completions, answers)).view(-1, self.group_size)
        advantages = (rewards - rewards.mean(1, keepdim=True)) / (rewards.std(1, keepdim=True) + 1e-4)

        # Each sample serves one update, so the ratio to the sampling policy is 1 and needs no clipping.
        ratio = (policy - policy.detach()).exp()
        kl = (reference - policy).exp() - (reference - policy) - 1
        # Subtracting 1 changes neither the gradient nor the mean, but makes the first loss exactly 0.
        per_token = self.beta * kl - (ratio - 1) * advantages.view(-1, 1)

        # Average over each completion's tokens, up to and including its first end token.
        is_end = (completions == self.tokenizer.eos_token_id).long()
        is_padding = is_end.cumsum(1) > is_end
        lengths = (~is_padding).sum(1)
        self.log("reward", rewards.mean())
        self.log("completion_tokens", lengths.float().mean())
        return (per_token.masked_fill(is_padding, 0).sum(1) / lengths).mean()

    def evaluate(self, model, batch):
        completions = self.complete(model, batch["prompts"], batch["mask"], sample=False)
        rewards = self.rewards(completions, batch["answers"])
        return {"loss": None, "reward": (sum(rewards), len(rewards))}

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=self.lr)

    def schedule(self, optimizer, total_steps):
        return transformers.get_linear_schedule_with_warmup(optimizer, total_steps // 10, total_steps)


def read_questions(path):
    table = Shards(path, schema=Schema({"prompt": str, "answer": str})).read()
    return zip(table["prompt"], table["answer"], strict=True)


def questions(count=70):
    """Return distinct (prompt, answer) pairs such as ("Say moon, not ship.", "moon")."""
    pairs = random.Random(0).sample(list(itertools.permutations(WORDS.split(), 2)), count)
    return [(f"Say {word}, not {other}.", word) for word, other in pairs]
