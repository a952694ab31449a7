"""Python processes that tests start are forked from a server that has imported torch, which saves seconds each.

A test starts `python ARGUMENTS` as usual, also through torchrun, mpirun, a shell or decentral itself. That process
becomes a *proxy*: it has the server fork a process with its arguments, environment, files and namespaces, passes signals
on to it, and ends as it ends.

plugin.py               starts the server, and chooses the tests: those marked `processes`, but not `unforked`
site/sitecustomize.py   the proxy, which Python runs before any program if this folder is in PYTHONPATH
server.py               imports, forks, and reports exit codes

A forked process is the server's child, has its hash seed, one thread of OpenMP and all its modules, and gets SIGTERM if
the proxy's parent ends. SIGSTOP stops only the proxy. A test to which one of these matters is marked `unforked`.
"""
