"""Random histories in which nodes go back in time, checked against docs/design/membership.md.

Members and guests train with the real `Worker`, and public runs have real aggregators. A history mixes old backups of
any node, a lost disk of the organizer, an old PC that returns, bans that some nodes lack, absences, partitions, late
updates, seals, retractions and rollbacks. Then all faults end. The nodes must reach one digest, count no work twice and
continue to train. Only a key that has really forked may be reported as such.

- `script` chooses what happens, and checks the result.
- `world` runs the nodes and keeps their disks.
"""
