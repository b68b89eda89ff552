"""Write the README's Python examples into a folder, so that they can be type-checked or run."""

import re
import sys
from pathlib import Path

readme = (Path(__file__).parents[1] / "README.md").read_text(encoding="utf-8")
folder = Path(sys.argv[1])
folder.mkdir(parents=True, exist_ok=True)
for number, code in enumerate(re.findall(r"```python\n(.*?)```", readme, re.DOTALL)):
    (folder / f"readme_{number}.py").write_text(code, encoding="utf-8")
