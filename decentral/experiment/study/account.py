"""The line on reuse, which tells the user a plan."""

from __future__ import annotations

from collections.abc import Sequence

from decentral.experiment.study.plan import MethodPlan, Plan
from decentral.experiment.study.records import EDITED, OTHER_RECORD


def phrases_of(plan: Plan, *, is_new: bool = False) -> tuple[list[str], list[str]]:
    """Describe what is reused and what is computed, with one phrase per method.

    With ``is_new``, the stored methods belong to other runs, so none counts as edited.
    """
    reused = []
    computed = []
    for method in plan.methods.values():
        if taken := _reused(method):
            reused.append(taken)
        if reason := _reason(method):
            reason = "new" if is_new and reason.startswith((EDITED, OTHER_RECORD)) else reason
            computed.append(f"{method.wanted.title} ({reason})")
    return reused, computed


def _reused(method: MethodPlan) -> str:
    title = method.wanted.title
    if method.is_taken:
        return title
    if method.awaits_search:
        return f"some trials of {title}" if method.search else ""
    if method.run and method.run.checkpoint and not method.is_finished:
        return f"part of {title}"
    if method.seeds_to("continue"):
        return f"the beginning of {title}"
    if n_taken := len(method.seeds_to("take")):
        n_seeds = sum(len(group.seeds) for group in method.groups)
        return title if n_taken == n_seeds else f"{n_taken} of {n_seeds} seeds of {title}"
    return f"the search of {title}" if method.search else ""


def _reason(method: MethodPlan) -> str:
    if method.awaits_search and not method.is_finished and (method.search or method.leading):
        return "further trials" if method.search else "new search"
    if method.run and not method.is_finished:
        return "unfinished"
    return " and ".join(dict.fromkeys(group.reason for group in method.groups if group.reason))


def line_on_reuse(folder: str, reused: Sequence[str], computed: Sequence[str]) -> str:
    """Return the sentences that tell the user what a call reuses and what it computes."""
    line = f"Reused from {folder}: {'; '.join(reused) or 'nothing'}."
    return f"{line} Computing: {'; '.join(computed)}." if computed else line
