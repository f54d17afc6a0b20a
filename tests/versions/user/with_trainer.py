"""Train a LoRA adapter with Trainer. The arguments are a folder, and the step at which a worker is killed once."""

import os
import signal
import sys
from pathlib import Path

import peft
import torch
import transformers as hf

FOLDER = Path(sys.argv[1])
KILL_STEP = int(sys.argv[2])


class KillOnce(hf.TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        marker = FOLDER / "killed"
        if state.global_step == KILL_STEP and args.process_index == 0 and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)


os.environ["OMP_NUM_THREADS"] = "1"  # Accelerate warns without it
torch.set_num_threads(1)
hf.set_seed(0)
config = hf.BertConfig(vocab_size=16, hidden_size=8, intermediate_size=8, num_attention_heads=2, num_hidden_layers=1)
model = peft.get_peft_model(hf.BertForSequenceClassification(config), peft.LoraConfig(task_type="SEQ_CLS", r=2))
args = hf.TrainingArguments(
    str(FOLDER),
    learning_rate=0.02,
    num_train_epochs=2,
    logging_steps=5,
    use_cpu=True,
    dataloader_pin_memory=False,
    save_strategy="no",
    report_to="none",
)
rows = [{"input_ids": ids, "labels": int(ids[0] % 2)} for ids in torch.randint(1, 16, (80 * args.world_size, 4))]
trainer = hf.Trainer(model, args, train_dataset=rows, callbacks=[KillOnce()])
mean = trainer.train().training_loss
if args.process_index == 0:
    losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    torch.save({"weights": model.state_dict(), "losses": losses, "mean": mean}, FOLDER / "result.pt")
