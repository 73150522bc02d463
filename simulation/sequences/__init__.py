"""Checks the availability rule under generated sequences of faults.

The simulators and the tests with real processes share this package, which imports none of them.

* `events.py`: the events and their text form
* `state.py`: the state of the cluster's nodes and links, and which events are valid in it
* `oracle.py`: what must work in a state
* `generator.py`: draws a sequence from a seed
* `shrinker.py`: reduces a failing sequence
* `runner.py`: runs sequences on a simulator and reports the results
"""
