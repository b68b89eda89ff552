from .run import leaderboard as leaderboard
from .table import Leaderboard as Leaderboard
