"""A whole cluster in one process. One seed decides everything.

Each module imports only earlier ones:

options     what is simulated: sizes, faults and their rates, drawn from the seed
events      the kinds of events that are counted
schedule    simulated time: a queue of events
linearizability   the check of the histories
history     the operations of clients, with times and answers
network     links that lose, delay, reorder, duplicate, and partitions of every shape
disk        a disk that is slow, fails, and loses in a crash what was not synced
checks      the invariants that are checked while it runs
machine     the state machine of every node
world       what all parts of one simulation share
process     one node: the core, its disk, its clock, its state machine
clients     requests with timeouts
nemesis     injects faults and heals them
cluster     all of it together
"""
