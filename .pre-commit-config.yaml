# `make hooks` installs them. All local, in .venv: nothing is fetched when a commit is made.
repos:
  - repo: local
    hooks:
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi]
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --force-exclude
        language: system
        types_or: [python, pyi]
      - id: codespell
        name: codespell
        entry: .venv/bin/codespell
        language: system
        types_or: [python, markdown, toml]
      - id: basedpyright
        name: basedpyright
        entry: .venv/bin/basedpyright --pythonpath .venv/bin/python
        language: system
        files: ^decentral/.*\.py$
        pass_filenames: false
      - id: lint-imports
        name: import layers and cycles
        entry: .venv/bin/lint-imports
        language: system
        files: ^((decentral|tools)/.*\.py|pyproject\.toml)$
        pass_filenames: false
