"""Plays a stack's daily commands twice on the simulated cluster: directly, and with detours.

    the detour                       has to end like
    stop and start                   nothing
    down and up                      a deployment
    deploying each service alone     a deployment

In both runs, a deployment of some services has to leave the others alone, and `env set` has to
change only its variable.
"""
