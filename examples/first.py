"""A first run from Python: sixteen workers, two of them ten times slower, two methods compared.

python examples/first.py
"""

import offbeat

fleet = offbeat.Fleet(workers=16, speeds="lognormal(1.0)", stragglers="2x10")
stop = {"steps": 2000}
result = offbeat.run("logistic:digits", "shuffled(lr=0.5)", fleet, stop=stop)
print(result)  # loss, accuracy, staleness, busy fraction
other = offbeat.run("logistic:digits", "rescaled(lr=0.5)", fleet, stop=stop)
result.plot("runs/first.png", other)  # loss curves and worker timelines
print(result.time_to("accuracy", 0.9), other.time_to("accuracy", 0.9))  # virtual seconds
print(result.final["loss"], result.x.shape)  # .metrics, .trace, .histogram hold the rest
