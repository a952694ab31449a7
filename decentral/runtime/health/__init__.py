"""How the nodes of a running job are, and what they tell each other and the user of it. Begin with `node_health`.

a node's state         reports, reporter, status
a step that is wrong   spike_guard, change_meter, corroboration
who is the job         quorum, own_trouble
lines for the user     announcements, progress_lines
"""
