"""Methods that all-reduce or address their neighbours, each with a graph, for every engine."""

BASELINES = {
    "allreduce": ("allreduce(lr=0.03, momentum=0.5, nesterov=true)", None),
    "allreduce, tree": ("allreduce(lr=0.03, scheme=tree)", None),
    "allreduce, halving": ("allreduce(lr=0.03, scheme=halving)", None),
    "qg-dsgd": ("qg-dsgd(lr=0.01, nesterov=true)", "epidemic"),
    "relaysgd": ("relaysgd(lr=0.1)", "ring"),
    "relaysgd, two trees": ("relaysgd(lr=0.1)", "double-binary-tree"),
    "gossip-pga": ("gossip-pga(lr=0.03, period=3)", "one-peer-exponential"),
    "slowmo": ("slowmo(lr=0.03, period=4, allreduce=tree)", "ring"),
    "local-sgd": ("local-sgd(lr=0.03, allreduce=ring)", None),
    "diloco": ("diloco(lr=0.01, outer=adam, allreduce=ring)", None),
}
