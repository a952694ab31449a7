"""Mixers whose groups of neighbors average the model piece by piece, while training goes on.

A *stream* is a group of nodes that are all neighbors, its *members*. The model is cut into *fragments*. In an
*exchange*, the members send *offers* of one fragment to the member that is its *owner*, which replies with their mean.
A *pass* is an exchange of every fragment. Below 16 bits, messages hold differences to the stream's *reference*, its
last mean. A shape `(d,)` is the whole model's, and `(n,)` a fragment's.

There are two mixers, which share `stream_options`, `groups`, `outer_momentum` and `stability`. For streams on a fixed
schedule, begin with `scheduled`:

    the protocol      batches, flights
    the pace          timetable, fixed_schedule, pass_schedule, pace_choice

For asynchronous ones, begin with `asynchronous`:

    the protocol      responder, owner, member, messages, node_weights, streaming_node, state, migration
    the model         model_access, shadow, due_fragments, device_copies, allocation
    pace and limits   pace, adaptation, rearrangement, pass_watch, statistics, costs, prediction

The encodings of a fragment's numbers are listed in `decentral.compression.stream_codes`.
"""
