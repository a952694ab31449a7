"""Python processes that tests start are forked from a server that has imported torch, which saves seconds each.

A test starts `python ARGUMENTS` as usual, also through torchrun, mpirun, a shell or decentral itself. That process
becomes a *proxy*: it has the server fork a process with its arguments, environment, files and namespaces, passes
signals on to it, and ends as it ends.

plugin.py               starts the server, and chooses the tests: those marked `processes`, but not `unforked`
site/sitecustomize.py   the proxy, which Python runs before any program if this folder is in PYTHONPATH
server.py               imports, forks, and reports exit codes
process_tree.py         finds the process behind a proxy, which a test needs for SIGSTOP, and its parent and children

A forked process has the server's modules, limits and hash seed, one thread of OpenMP and a session of its own. It never
waits actively, and gets SIGTERM if the proxy's parent ends. A test to which one of these matters is marked `unforked`.
"""
