"""A pure simulation of the membership rules, without disks, signatures or a network.

node.py         a node that follows the production rules, with one integer as its accumulator
oracle.py       the intended rules, written a second time without any code of `crdt`
world.py        nodes, admins and attackers, and everything that they can do
invariants.py   the invariants of docs/design/membership.md, checked after each change of a node
histories.py    draws a random history of events
mutations.py    ways to break one production rule on purpose
"""
