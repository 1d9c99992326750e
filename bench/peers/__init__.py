"""FlowFabric beside other systems: the same work, on the same servers, by turns.

`__main__` runs the rounds, `entrants` lists the systems, `cells` measures one of them once, `charts` draws the figures.
`systems/` has a module for each system, with its tasks and a client; these, `marks` and `client` run in an environment
that holds the peers.
"""
