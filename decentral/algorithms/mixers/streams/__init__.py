"""Mixers whose groups of neighbors average the model fragment by fragment, while training goes on.

Both have `stream_options`, `groups` and `outer_momentum`. On a fixed schedule, begin with `scheduled`; its parts are
`fixed_schedule` and `flights`. For free-running streams, begin with `free_running`:

    the protocol      responder, owner, member, messages, streaming_node, state, migration
    the model         model_access, shadow, due_fragments, device_copies, allocation
    pace and limits   pace, adaptation, rearrangement, pass_watch, statistics, costs, prediction
"""
