from .api import Processes as Processes
from .api import live as live
from .verification import Checked as Checked
from .verification import Verification as Verification
from .verification import verify as verify
