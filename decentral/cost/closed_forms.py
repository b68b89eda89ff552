"""The names of ``decentral.workload`` that users find in ``decentral.cost``.

None of them needs JAX.
"""

from decentral.workload.config import model_from as model_from
from decentral.workload.models import LatentAttention as LatentAttention
from decentral.workload.models import Measured as Measured
from decentral.workload.models import MoE as MoE
from decentral.workload.models import ResNet as ResNet
from decentral.workload.models import Transformer as Transformer
from decentral.workload.step.estimate import Estimate as Estimate
from decentral.workload.step.estimate import estimate as estimate
from decentral.workload.step.kernels import Constants as Constants
from decentral.workload.step.layout import Layout as Layout
from decentral.workload.step.machine import Machine as Machine
from decentral.workload.step.machine import of_device as of_device
from decentral.workload.step.memory import Memory as Memory
from decentral.workload.step.memory import memory as memory
from decentral.workload.step.method import MethodCosts as MethodCosts
from decentral.workload.step.mfu import CONVENTIONS as CONVENTIONS
from decentral.workload.step.mfu import flops_per_token as flops_per_token
from decentral.workload.step.model import Step as Step
from decentral.workload.step.search import search as search
from decentral.workload.step.worker import Performance as Performance
from decentral.workload.step.worker import WorkerStep as WorkerStep
