"""The ranks of a job: the processes that ``torchrun``, ``srun`` or ``mpirun`` started to compute one simulation together.

Every function also works in a single process, which is rank 0 of 1. Importing this package does not import JAX.
"""

from decentral.ranks.group import all_gather as all_gather
from decentral.ranks.group import barrier as barrier
from decentral.ranks.group import broadcast as broadcast
from decentral.ranks.group import count as count
from decentral.ranks.group import devices as devices
from decentral.ranks.group import initialize as initialize
from decentral.ranks.group import is_first as is_first
from decentral.ranks.group import on_first as on_first
from decentral.ranks.group import rank as rank
from decentral.ranks.launch import launched_count as launched_count
