"""Plants one-line bugs in the product's new lines, and names those that no test notices.

    make mutants BASE=main
    make mutants BASE=main ARGS='--paths manager/scheduler --tests tests/sim/cluster --minutes 10'

mutmut and cosmic-ray do not serve, because of the time that our tests take. mutmut first runs all
tests, and then chooses them by function, so a line of a control loop gets every simulation.
cosmic-ray runs one fixed command for all mutants, and writes them into the working tree.
"""
