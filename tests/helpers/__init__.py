"""Helpers that several folders of tests share. A helper's package says what is real in it.

* `fakes`: replacements for a dependency, such as a node or the Kubernetes API.
* `in_process`: the product's real code in the test's process, on fakes or on real sockets.
* `processes`: real child processes, such as nodes, Redis and PostgreSQL.
* `clients`: requests and checks that work with any kind of node.
* `inputs`: settings, tokens, certificates and other test data.
* `faulty_loops`: finds the background loops, and injects errors into them.
* `manual`: runs the examples in the manual.

The modules in this folder control time, waiting, and the selection and reports of tests.
"""
