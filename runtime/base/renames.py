"""Every name that an earlier release offered and this one has moved, renamed or replaced.

Old names keep working for good, with a ``DeprecationWarning``; ``deprecation.py`` applies these
tables. A target is written "module:name", relative to ``offbeat``, and imported on first use. Where
a new name is not enough, the target is a wrapper in ``runtime.compat``.
"""

# Old "module:name" -> where it is now. The module ends with ``__getattr__ = old_names(__name__)``.
NAMES = {
    "algorithms.compression.coding:Reader": "algorithms.compression.coding:BitReader",
    "algorithms.server.method:Order": "algorithms.server.method:Picker",
    "algorithms.server.method:Round": "runtime.compat.algorithms:Round",
    "algorithms.server.muloco:ErrorFeedback": "runtime.compat.algorithms:ErrorFeedback",
    "algorithms.server.ringleader:Table": "algorithms.server.ringleader:GradientTable",
    "deploy.hosts:Node": "deploy.hosts:HostNode",
    "deploy.manifests:compose": "runtime.compat.deploy:compose",
    "deploy.manifests:connected": "runtime.compat.deploy:connected",
    "deploy.manifests:kuberay": "runtime.compat.deploy:kuberay",
    "deploy.manifests:kubernetes": "runtime.compat.deploy:kubernetes",
    "deploy.manifests:listening": "runtime.compat.deploy:listening",
    "deploy.plan:Plan": "deploy.plan:Deployment",
    "runtime.crew:Answer": "runtime.compat.engines:Answer",
    "topologies.graphs:file": "topologies.files:file",
    "topologies.graphs:table": "runtime.compat.topologies:table",
    "workers.speeds:Paused": "runtime.compat.workers:Paused",
    "workers.speeds:away": "runtime.compat.workers:away",
    "workers.speeds:recorded_workers": "workers.traces:recorded_workers",
    "workers.tasks.module:torch_file": "workers.tasks.torch_file:torch_file",
    "workers.work:Momentum": "workers.work:MomentumSGD",
}

# Public modules that no longer exist as files; NAMES has their contents.
REMOVED_MODULES = ("deploy.manifests",)

# Function -> its old keyword arguments and their new names. It has ``@accepts_old_arguments``.
ARGUMENTS = {
    "algorithms.compression.contract:made": {"what": "given"},
    "deploy.doctor:Found.good": {"said": "text"},
    "deploy.doctor:Found.note": {"said": "text"},
    "deploy.doctor:Found.wrong": {"said": "text"},
    "deploy.doctor:listening": {"found": "notes"},
    "deploy.everywhere:compare": {"found": "notes", "told": "heard"},
}

# Class -> a position that meant different things in two releases, and its earlier and its present
# meaning. The later release wins. The class has ``@warns_of_ambiguous_position``.
AMBIGUOUS_POSITIONS = {"algorithms.gossip.contract:Channel": (4, "conserved", "shared")}

# Behaviour that the main code hands over to a wrapper, by ``load_wrapper(key)``.
WRAPPERS = {
    "crew engine": "runtime.compat.engines:start_crew",
    "muloco compressor": "runtime.compat.algorithms:build_muloco_with_compressor",
    "old work": "runtime.compat.algorithms:adapt_to_old_work",
    "Stop.loss": "runtime.compat.settings:get_stop_loss",
    "Stop.metric": "runtime.compat.settings:get_stop_metric",
    "stop metric": "runtime.compat.settings:convert_stop_metric",
    "target level": "runtime.compat.settings:convert_target_level",
    "whatif loss": "runtime.compat.settings:convert_whatif_loss",
    "zmq metrics": "runtime.compat.engines:MetricsCallback",
}

# ``offbeat.runtime`` is private, but the first release had no ``offbeat.extend``, so its modules
# still import. Package -> the modules that moved into it, as "old" or "old=new".
PRIVATE_MODULES = {
    "base": (
        "errors registry randomness trees tensors finite=tensors memory=tensors logs "
        "net.shapes tables"
    ),
    "experiment": "experiment settings backends=engines overrides files metrics",
    "node": "network peer=channels node node_rounds=synchronous node_pairs=asynchronous",
    "compute": "crew=backend farmed private own.desk=source own.flat",
    "run": "loop records checkpoint folders",
    "server": "engine=loop virtual remote=live",
    "gossip": "gossip=loop stacked rounds pairs hosted watched=driver replayed",
    "protocol": (
        "net.wire net.messages net.jobs=roster net.link=channel net.hub=server "
        "net.spoke=worker net.mesh=peer net.seat=slot"
    ),
    "transport": "net.sockets net.keys net.metrics net.guard",
    "on_ray": "actors.crew=server actors.gossip actors.loops actors.start",
    "on_zeromq": "net.server net.worker net.peer net.peers=gossip net.local net.alike",
    "join": "own.courier own.peering own.run",
    "api": "api plots build=launch studies.scenes",
    "report": "studies.report studies.figures studies.recorded studies.watch studies.whatif",
    "commands": "cli net.cli=network studies.cli=studies strict",
}
# Present module -> its renamed contents, as "old=new".
PRIVATE_NAMES = {
    "base.errors": "CrewError=ComputeError",
    "compute.backend": "Order=Job Crew=ComputeBackend Event=ComputeEvent",
    "compute.source": "Desk=JobSource Hosting=ActorSource",
    "gossip.driver": "Watched=GossipDriver Place=Slot",
    "gossip.hosted": "Parcel=Envelope Hosted=NodeLoop Report=NodeReport",
    "gossip.pairs": "Event=PairEvent",
    "gossip.stacked": "Links=PerEdge Round=RoundGraph",
    "join.peering": "Peering=LoopSource",
    "node.channels": "Links=LocalView Peer=NodeChannels",
    "node.node": "Link=Edge",
    "on_ray.gossip": "GossipHost=GossipActor Seat=GossipSlot",
    "on_ray.server": "Host=ServerActor Seat=ActorSlot RayCrew=RayBackend",
    "on_zeromq.alike": "Seat=PeerAddress",
    "on_zeromq.gossip": "Chair=PeerSlot",
    "on_zeromq.server": "ZmqCrew=ZmqBackend",
    "protocol.channel": "Link=ReliableChannel",
    "protocol.messages": "Work=JobMessage Result=ResultMessage",
    "protocol.peer": "Mesh=PeerProtocol",
    "protocol.roster": "Jobs=JobBook",
    "protocol.server": "Hub=ServerProtocol",
    "protocol.slot": "Seat=Member",
    "protocol.wire": "Parcel=Frames Message=Received",
    "protocol.worker": "Spoke=WorkerProtocol",
    "report.recorded": "Run=RecordedRun",
    "compute.jobs": "Note=TraceNote",
    "experiment.engines": "Backend=Engine",
    "server.loop": "Engine=ServerLoop",
    "studies.cell": "Job=CellJob",
    "transport.keys": "Identity=KeyPair",
}
