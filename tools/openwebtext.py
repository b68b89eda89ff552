"""Write the token files of experiments/full/acco_openwebtext.toml, which take 18 GB.

This needs the extra "huggingface". As in ACCO's code, 5% of the documents are held out with the
seed 42, and each document ends with GPT-2's end-of-text token.
"""

import argparse
from pathlib import Path

import datasets
import numpy as np
import transformers


def write_tokens(
    documents: datasets.Dataset, tokenizer: transformers.PreTrainedTokenizerBase, path: Path
) -> None:
    """Write the tokens of all documents as uint16, under a temporary name until the
    file is complete.
    """
    partial = path.with_suffix(".partial")
    with partial.open("wb") as file:
        for batch in documents.iter(batch_size=1000):
            for tokens in tokenizer(batch["text"], verbose=False)["input_ids"]:
                file.write(np.array([*tokens, tokenizer.eos_token_id], np.uint16).tobytes())
    partial.replace(path)


def main() -> None:
    """Write both files, and print their paths."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--source",
        default="Skylion007/openwebtext",
        help="a data set with the column 'text', or its folder",
    )
    parser.add_argument(
        "--out", type=Path, default=Path("data/openwebtext"), help="the folder for the two files"
    )
    options = parser.parse_args()
    # This model has GPT-2's vocabulary, as GPT-Neo does.
    tokenizer = transformers.AutoTokenizer.from_pretrained("distilbert/distilgpt2")
    parts = datasets.load_dataset(options.source, split="train").train_test_split(
        test_size=0.05, seed=42
    )
    options.out.mkdir(parents=True, exist_ok=True)
    for name, part in (("training", "train"), ("validation", "test")):
        write_tokens(parts[part], tokenizer, options.out / f"{name}.bin")
        print(options.out / f"{name}.bin")


if __name__ == "__main__":
    main()
