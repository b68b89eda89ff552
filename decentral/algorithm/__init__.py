"""Optimization algorithms, each defined by pure functions of one worker's state, and their optimizers and compressors."""

from decentral.algorithm.a2cid2 import A2CiD2, A2CiD2State
from decentral.algorithm.acco import ACCO, ACCOState
from decentral.algorithm.adom import ADOM, ADOMState
from decentral.algorithm.adpsgd import ADPSGD
from decentral.algorithm.async_local_sgd import AsyncLocalSGD
from decentral.algorithm.base import ALGORITHMS, Algorithm, State, pytree, static
from decentral.algorithm.choco import CHOCO, CHOCOState
from decentral.algorithm.compression import COMPRESSORS
from decentral.algorithm.compressor import Compressor
from decentral.algorithm.continuized import Continuized, ContinuizedState
from decentral.algorithm.d2 import D2, D2State
from decentral.algorithm.dadao import DADAO, DADAOState
from decentral.algorithm.decoupled_diloco import DecoupledDiLoCo
from decentral.algorithm.demo import DeMo
from decentral.algorithm.dfa import DFA
from decentral.algorithm.diloco import DiLoCo, DiLoCoState
from decentral.algorithm.dpsgd import DPSGD
from decentral.algorithm.dpu import DPU, DPUState
from decentral.algorithm.extra import EXTRA, EXTRAState
from decentral.algorithm.fedbuff import FedBuff
from decentral.algorithm.gasloc import GASLoC, GASLoCState
from decentral.algorithm.gossip import Gossip
from decentral.algorithm.gradient_tracking import GradientTracking, GradientTrackingState
from decentral.algorithm.halos import HALoS
from decentral.algorithm.local_sgd import LocalSGD
from decentral.algorithm.momentum_look_ahead import MomentumLookAhead
from decentral.algorithm.msda import MSDA, MSDAState
from decentral.algorithm.noloco import NoLoCo, NoLoCoState
from decentral.algorithm.petra import PETRA
from decentral.algorithm.pipeline import StageAlgorithm, StagePass, StageState
from decentral.algorithm.ringleader import Ringleader
from decentral.algorithm.server import QuorumAlgorithm, ServerAlgorithm
from decentral.algorithm.sgd import SGD
from decentral.algorithm.sgp import SGP, SGPState
from decentral.algorithm.sparse_loco import SparseLoCo
from decentral.algorithm.streaming_diloco import StreamingDiLoCo, StreamingState
from decentral.algorithm.wp import WP, WPState
from decentral.optimizer.base import Optimizer

ALGORITHMS |= {
    "gossip": Gossip,
    "a2cid2": A2CiD2,
    "dadao": DADAO,
    "sgd": SGD,
    "dpsgd": DPSGD,
    "adpsgd": ADPSGD,
    "sgp": SGP,
    "local_sgd": LocalSGD,
    "diloco": DiLoCo,
    "sparse_loco": SparseLoCo,
    "demo": DeMo,
    "streaming_diloco": StreamingDiLoCo,
    "noloco": NoLoCo,
    "gasloc": GASLoC,
    "async_local_sgd": AsyncLocalSGD,
    "momentum_look_ahead": MomentumLookAhead,
    "fedbuff": FedBuff,
    "halos": HALoS,
    "decoupled_diloco": DecoupledDiLoCo,
    "ringleader": Ringleader,
    "choco": CHOCO,
    "msda": MSDA,
    "adom": ADOM,
    "continuized": Continuized,
    "extra": EXTRA,
    "d2": D2,
    "gradient_tracking": GradientTracking,
    "petra": PETRA,
    "dfa": DFA,
    "acco": ACCO,
    "dpu": DPU,
    "wp": WP,
}

__all__ = [
    "ACCO",
    "ADOM",
    "ADPSGD",
    "ALGORITHMS",
    "CHOCO",
    "COMPRESSORS",
    "D2",
    "DADAO",
    "DFA",
    "DPSGD",
    "DPU",
    "EXTRA",
    "MSDA",
    "PETRA",
    "SGD",
    "SGP",
    "WP",
    "A2CiD2",
    "A2CiD2State",
    "ACCOState",
    "ADOMState",
    "Algorithm",
    "AsyncLocalSGD",
    "CHOCOState",
    "Compressor",
    "Continuized",
    "ContinuizedState",
    "D2State",
    "DADAOState",
    "DPUState",
    "DeMo",
    "DecoupledDiLoCo",
    "DiLoCo",
    "DiLoCoState",
    "EXTRAState",
    "FedBuff",
    "GASLoC",
    "GASLoCState",
    "Gossip",
    "GradientTracking",
    "GradientTrackingState",
    "HALoS",
    "LocalSGD",
    "MSDAState",
    "MomentumLookAhead",
    "NoLoCo",
    "NoLoCoState",
    "Optimizer",
    "QuorumAlgorithm",
    "Ringleader",
    "SGPState",
    "ServerAlgorithm",
    "SparseLoCo",
    "StageAlgorithm",
    "StagePass",
    "StageState",
    "State",
    "StreamingDiLoCo",
    "StreamingState",
    "WPState",
    "pytree",
    "static",
]
