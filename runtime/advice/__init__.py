"""``offbeat advise``: from a script, a model or a size, and a cluster, to a method.

``script_study.py`` chooses the candidates, ``script_race.py`` runs their race, and
``studies/race.py`` decides it. A model races as the script ``model_script.py``. A size alone cannot
be trained, so ``quick.py`` only times the all-reduces among the candidates.
"""
