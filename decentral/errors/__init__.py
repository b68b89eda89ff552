"""The exceptions and warnings of the package, and the input checks that raise them."""

# ruff: noqa: F401  The rest of the package also imports the private names from here.
from decentral.errors.checks import (
    SEEDS,
    check_choice,
    check_flag,
    check_integer,
    check_keys,
    check_magnitude,
    check_number,
    checks_keywords,
)
from decentral.errors.exceptions import (
    LONGEST_SHOWN,
    Conflict,
    DecentralError,
    Interrupted,
    InvalidInput,
    InvalidInputs,
    MissingExtra,
    NotHeld,
    ProtocolError,
    RunFailed,
    StopRun,
    attempt,
    described,
    is_passing_fault,
    noting_log_advice,
    printable,
    quoted,
    shown,
    with_log_advice,
)
from decentral.errors.run_warnings import (
    WARNING_KINDS,
    DivergenceWarning,
    GridEdgeWarning,
    Needs,
    RestartWarning,
    RunWarning,
    collected_warnings,
    renamed_warnings,
    warn,
    warning_kind,
    without_numbers,
)
from decentral.errors.suggestions import did_you_mean, missing_attribute, suggest

__all__ = [
    "Conflict",
    "DecentralError",
    "DivergenceWarning",
    "GridEdgeWarning",
    "Interrupted",
    "InvalidInput",
    "InvalidInputs",
    "MissingExtra",
    "NotHeld",
    "ProtocolError",
    "RestartWarning",
    "RunFailed",
    "RunWarning",
    "StopRun",
    "warn",
]

# Tracebacks and filters of warnings name a class by its module.
for _name in set(__all__) - {"warn"}:
    globals()[_name].__module__ = __name__
