from .command import plan as plan
from .report import Recommendation as Recommendation
