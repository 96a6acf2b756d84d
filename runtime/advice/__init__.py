"""``offbeat advise``: from a model and a cluster to a method with its settings.

1. The safe answer. It simulates the timing of DDP, "async-allreduce", and both with int8 and int4.
   DDP sends buckets of 25 MiB during the backward pass, which is taken to be two thirds of a step.
   If workers differ in speed, it also times each with ``balance="micro-batches"``, which splits a
   batch into four unless the task has ``accumulate``. With ``machines`` or equal regions, it also
   times one worker each, with ``fully_shard`` inside. Only a script can run these two. From a
   million parameters, the ranking also shows the price of ``launch``.
2. Another method is trained only if it takes 10% less time per sample.
3. The comparison starts with 32 to 63 steps, and the user's schedule scaled to match. The target is
   DDP's final loss with the user's settings, on up to 2,048 samples of the validation set, else the
   test set, else the training set. The two leaders' runs are lengthened until they reach it on two
   fresh seeds, get worse, or could no longer win.
4. The length doubles with the best three and "async-diloco", up to the user's, or until DDP's loss
   stops falling. Only a finished length changes the advice. If the budget ends first, the verdict
   estimates the minutes for the next.

These methods are trained, and their learning rates are tuned:

* "async-allreduce" with overlap. The clock chooses the compressor. On non-IID data a safe
  "async-allreduce" is also trained.
* "async-diloco" and "diloco". The clock chooses the compressor and the local steps. Trials try
  twice the local steps, and choose the outer momentum.
* "delayed-nesterov-auto" and "dylu", on non-IID data first with ``correct_drift``. The clock
  chooses the local steps, and for ``correct_drift`` the compressor. Trials choose as for DiLoCo,
  and ``balance`` for ``correct_drift``.
* Balanced "allreduce". Trials choose the weights of slow workers.
* "dsgd", and "choco" with the top 10%, on "one-peer-exponential". Trials choose overlap, or gamma.
* "motef-pairs", and "motef-auto" on "one-peer-exponential". Trials choose between them, and one or
  four bits for the latter.
* "pure" and "asgrad". Trials choose ``balance`` for the latter.
"""
