# SA-SRRW: logistic regression along a self-repellent walk, as in Hu, Doshi and Eun 2024 (arXiv:2401.09665).
#   bzcat ijcnn1.bz2 | head -n 889 > ijcnn1.889
#   decentral speedup paper_tokens --simulated -s data.file=$PWD/ijcnn1.889 -s topology=$PWD/soc-wiki-Vote.mtx
# Each of the 889 nodes of the graph, which the Network Repository has, holds one sample of ijcnn1, from the LIBSVM
# collection. The authors publish no code, and these settings have not been checked against the paper's text.
# It takes an hour on one core; paper_tokens_small.yaml shows the effect in minutes.
nodes: 889
rounds: 20                                    # 100,000 visits
evaluate_every: 1
batch_size: 1
seeds: [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]
dtype: float64
diagnostics: [objective]

data: {name: libsvm, file: ijcnn1.889, test_fraction: 0}   # one sample for each node
model: logistic
optimizer: {lr: 1, weight_decay: 1}

# The step size decays as t^-0.9, and the weight of a visit as t^-0.8. With `route: letters`, only
# the node that holds the token computes its next hop, which is faster in a simulation; the walk is the same.
label: alpha 0
algorithm: {name: sa-srrw, decay: 0.9, route: letters, alpha: 0, visits: 5000}
topology: soc-wiki-Vote.mtx
compare:
  - {label: alpha 1, algorithm: {name: sa-srrw, decay: 0.9, route: letters, alpha: 1, visits: 5000}}
  - {label: alpha 5, algorithm: {name: sa-srrw, decay: 0.9, route: letters, alpha: 5, visits: 5000}}
  - {label: alpha 10, algorithm: {name: sa-srrw, decay: 0.9, route: letters, alpha: 10, visits: 5000}}
  - {label: alpha 20, algorithm: {name: sa-srrw, decay: 0.9, route: letters, alpha: 20, visits: 5000}}
baselines: []
