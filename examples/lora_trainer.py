"""Fine-tune distilgpt2 with LoRA and the Hugging Face Trainer, together with other workers.

Install: pip install transformers accelerate peft
Usage:   python lora_trainer.py FOLDER_OR_TICKET [--shard 0 2]

The lines that end in "# added" are the only ones that an ordinary training script lacks. Only the adapter is exchanged.
`spikemesh export FOLDER -o adapter` saves it for `PeftModel.from_pretrained`.
"""

import argparse
import tempfile
from pydoc_data.topics import topics

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

import spikemesh  # added

parser = argparse.ArgumentParser()
parser.add_argument("run", help="a folder to create or resume a run in, or a ticket to join one")
parser.add_argument("--shard", type=int, nargs=2, default=(0, 1), metavar=("I", "N"), help="use part I of N")
parser.add_argument("--steps", type=int, default=150)
args = parser.parse_args()

BASE_MODEL = "distilbert/distilgpt2"
text = " ".join(" ".join(dict.fromkeys("\n\n".join(topics.values()).split("\n\n"))).split())
tokens = AutoTokenizer.from_pretrained(BASE_MODEL)(text, verbose=False).input_ids
sequences = [{"input_ids": row, "labels": row} for row in torch.tensor(tokens).unfold(0, 48, 48)]
held_out = sequences[::50]
train = [row for index, row in enumerate(sequences) if index % 50]
train = train[len(train) * args.shard[0] // args.shard[1] :][: len(train) // args.shard[1]]

lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules=["c_attn", "c_fc"], fan_in_fan_out=True)
model = get_peft_model(AutoModelForCausalLM.from_pretrained(BASE_MODEL), lora)

with tempfile.TemporaryDirectory() as output_dir:
    arguments = TrainingArguments(
        output_dir, max_steps=args.steps, per_device_train_batch_size=2, learning_rate=2e-3, save_strategy="no"
    )
    trainer = Trainer(model, arguments, train_dataset=train, eval_dataset=held_out)
    trainer.add_callback(spikemesh.SwarmCallback(args.run, sync_every=25))  # added
    trainer.train()
    print(f"held-out loss {trainer.evaluate()['eval_loss']:.4f}")
