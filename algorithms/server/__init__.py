"""Parameter-server methods: asynchronous SGD, local SGD, DiLoCo and federated learning."""

from typing import TYPE_CHECKING

from offbeat.core.lazy import export_lazily

if TYPE_CHECKING:
    from offbeat.algorithms.server.adiana import adiana
    from offbeat.algorithms.server.asgrad import (
        asgrad_preset,
        minibatch,
        pure,
        random,
        random_reshuffling,
        sgd,
        shuffle_once,
        shuffle_once_sgd,
        shuffled,
        shuffled_auto,
    )
    from offbeat.algorithms.server.cohorts import Cohorts
    from offbeat.algorithms.server.consensus_admm import consensus_admm
    from offbeat.algorithms.server.contract import ALGORITHMS, Algorithm, Server, Update
    from offbeat.algorithms.server.curriculum import curriculum
    from offbeat.algorithms.server.decoupled import decoupled_diloco, streaming_diloco
    from offbeat.algorithms.server.delay_adaptive import delay_adaptive
    from offbeat.algorithms.server.demo import demo
    from offbeat.algorithms.server.dipaco import dipaco
    from offbeat.algorithms.server.eager import eager_diloco
    from offbeat.algorithms.server.easgd import easgd
    from offbeat.algorithms.server.fedasync import fedasync
    from offbeat.algorithms.server.fedavg import fedadam, fedavg, fedavgm
    from offbeat.algorithms.server.fedbuff import fedbuff
    from offbeat.algorithms.server.fivegcs import fivegcs
    from offbeat.algorithms.server.halos import halos
    from offbeat.algorithms.server.heloco import heloco
    from offbeat.algorithms.server.ist import ist
    from offbeat.algorithms.server.local_sgd import (
        async_local_sgd,
        delayed_nesterov,
        delayed_nesterov_dylu,
        diloco,
        local_sgd,
        look_ahead,
    )
    from offbeat.algorithms.server.marina import byz_marina
    from offbeat.algorithms.server.method import Method
    from offbeat.algorithms.server.muloco import muloco
    from offbeat.algorithms.server.nesterov_auto import delayed_nesterov_auto
    from offbeat.algorithms.server.qsr import qsr
    from offbeat.algorithms.server.ranked import ranked
    from offbeat.algorithms.server.reduced import lsvrg, page
    from offbeat.algorithms.server.rennala import rennala
    from offbeat.algorithms.server.rescaled import rescaled
    from offbeat.algorithms.server.ringleader import ringleader
    from offbeat.algorithms.server.ringmaster import ringmaster
    from offbeat.algorithms.server.robust import robust
    from offbeat.algorithms.server.sampled import sampled_sgd
    from offbeat.algorithms.server.savic import savic
    from offbeat.algorithms.server.scaffnew import scaffnew
    from offbeat.algorithms.server.scaffold import scaffold
    from offbeat.algorithms.server.smooth import clip_local_gdj, clipped_rr_cli
    from offbeat.algorithms.server.ssp import ssp
    from offbeat.algorithms.server.tamuna import tamuna
else:
    __getattr__ = export_lazily(__name__)

__all__ = [
    "ALGORITHMS",
    "Algorithm",
    "Cohorts",
    "Method",
    "Server",
    "Update",
    "adiana",
    "asgrad_preset",
    "async_local_sgd",
    "byz_marina",
    "clip_local_gdj",
    "clipped_rr_cli",
    "consensus_admm",
    "curriculum",
    "decoupled_diloco",
    "delay_adaptive",
    "delayed_nesterov",
    "delayed_nesterov_auto",
    "delayed_nesterov_dylu",
    "demo",
    "diloco",
    "dipaco",
    "eager_diloco",
    "easgd",
    "fedadam",
    "fedasync",
    "fedavg",
    "fedavgm",
    "fedbuff",
    "fivegcs",
    "halos",
    "heloco",
    "ist",
    "local_sgd",
    "look_ahead",
    "lsvrg",
    "minibatch",
    "muloco",
    "page",
    "pure",
    "qsr",
    "random",
    "random_reshuffling",
    "ranked",
    "rennala",
    "rescaled",
    "ringleader",
    "ringmaster",
    "robust",
    "sampled_sgd",
    "savic",
    "scaffnew",
    "scaffold",
    "sgd",
    "shuffle_once",
    "shuffle_once_sgd",
    "shuffled",
    "shuffled_auto",
    "ssp",
    "streaming_diloco",
    "tamuna",
]
