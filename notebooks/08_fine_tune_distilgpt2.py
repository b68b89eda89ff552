# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
#   kernelspec:
#     display_name: Python 3
#     language: python
#     name: python3
# ---

# %% [markdown]
# # Fine-tune distilgpt2
#
# This notebook fine-tunes a pretrained language model with 82 million parameters on workers that
# are connected by slow links. It compares DiLoCo with all-reduce, and loads the trained weights
# back into the Hugging Face model.
#
# It needs `pip install 'decentral[huggingface]'`, a download of 350 MB and several GB of memory. It
# takes minutes on a CPU.

# %%
import os
from pydoc_data.topics import topics

import numpy as np
import torch
import transformers

import decentral
from decentral import topology
from decentral.problem import Tokens

smoke = "DECENTRAL_SMOKE" in os.environ  # The tests use a small size.
workers, length, batch_size, local_steps, rounds = (2, 32, 2, 2, 1) if smoke else (4, 64, 4, 5, 3)

# %% [markdown]
# ## The model and the text
#
# The text is the Python language reference, which comes with every Python installation. The last
# tenth is the validation set. For a corpus that is already tokenized in nanoGPT's format, write
# `Tokens("train.bin", length)` instead.

# %%
transformers.logging.set_verbosity_error()
transformers.logging.disable_progress_bar()
tokenizer = transformers.AutoTokenizer.from_pretrained("distilbert/distilgpt2")
model = transformers.AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")

text = " ".join(" ".join(topics.values()).split())
tokens = np.array(tokenizer(text)["input_ids"])
split = len(tokens) * 9 // 10
print(f"{len(tokens):,} tokens")


def complete(prompt):
    inputs = tokenizer(prompt, return_tensors="pt")
    with torch.no_grad():
        output = model.generate(
            **inputs, max_new_tokens=20, no_repeat_ngram_size=2, pad_token_id=tokenizer.eos_token_id
        )
    return tokenizer.decode(output[0])


print(complete("In Python, a class is"))

# %% [markdown]
# ## The problem
#
# We freeze the token embedding, which is tied to the output layer and holds almost half of the
# parameters. Frozen parameters are stored once and are never sent. The default loss is the
# cross-entropy of the next token.

# %%
model.get_input_embeddings().requires_grad_(False)
problem = decentral.Problem.from_torch(
    model,
    Tokens(tokens[:split], length),
    n=workers,
    batch_size=batch_size,
    validation=Tokens(tokens[split:], length),
    eval_samples=4 if smoke else 16,
)
problem

# %% [markdown]
# ## Two methods on a slow network
#
# In the simulated cluster, a gradient takes half a second and every worker has a connection of 1
# Gbit/s. All-reduce averages the gradients at every step, whereas DiLoCo communicates once per
# `local_steps` steps. Both process the same tokens. The learning rates are not tuned, so this is an
# illustration and not a benchmark.

# %%
cluster = decentral.Cluster(
    compute=decentral.cluster.Constant(0.5),
    links=decentral.Links(latency_s=0.02, nic_bytes_per_s=125e6),
)
adamw = {"kind": "adamw", "learning_rate": 1e-4}


def train(name, algorithm, protocol):
    return decentral.simulate(
        problem,
        topology.named("complete", n=workers),
        algorithm,
        protocol,
        cluster=cluster,
        stop=decentral.StopAtTokens(rounds * local_steps * workers * batch_size * length),
        record=decentral.Record(count=rounds),
        name=name,
        progress=True,
    )


all_reduce = train("all-reduce", decentral.SGD(adamw), decentral.AllReduce())
diloco = train("DiLoCo", decentral.DiLoCo(adamw, local_steps=local_steps), decentral.Rounds())
decentral.Comparison([all_reduce, diloco]).plot("validation_loss")

# %%
for result in (all_reduce, diloco):
    perplexity, seconds = (
        result.metrics["validation_perplexity"][0],
        result.metrics["time_s"][0, -1],
    )
    print(
        f"{result.name}: perplexity from {perplexity[0]:.1f} to {perplexity[-1]:.1f} in "
        f"{seconds:.1f} simulated seconds"
    )

# %% [markdown]
# ## Use the trained model
#
# The runs have not changed `model`. `load_into` copies the average of the workers' weights into it.
# Afterward, `model.save_pretrained(folder)` saves it as usual.

# %%
diloco.load_into(model)
print(complete("In Python, a class is"))

# %% [markdown]
# [Use a PyTorch model](../docs/pytorch.md) explains custom losses, BatchNorm, bfloat16 and the
# limits of the adapter.
