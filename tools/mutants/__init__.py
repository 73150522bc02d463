"""`make mutants`: measures how many small bugs the tests notice.

mutmut supplies the mutation operators. Its runner is not used, because this suite needs a seeded
sample, the coverage of child processes, and a control run for each kill.
"""
