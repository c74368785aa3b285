"""What users see. These subpackages parse arguments and display results, and leave the work to the others.

Subpackages:
    cli: The `spikemesh` command line.
    dashboard: A web page about one node.
    demo: A public run with an organizer and three guests on this machine.
    display: Progress bars and spike plots.
"""
