"""Asynchronous DGD and DGD-ATC with the neighbors' latest models, against synchronous DGD-ATC."""
import decentral as dc
from data import logistic_data
n, d, graph, X, y, speeds = logistic_data()
lr, T = 0.2, 600.0

@dc.pytree
class ATC(dc.algorithm.WithInbox):
    def start(self, x): return x, x
    def share(self, state): return state[1]
    def model(self, state, inbox): return state[0]
    def step(self, state, gradient, inbox):
        y = state[0] - lr * gradient
        return inbox.mix(own=y), y

@dc.pytree
class SynchronousATC(dc.algorithm.WithInbox):
    def model(self, y, inbox): return inbox.mix()
    def step(self, y, gradient, inbox): return inbox.mix() - lr * gradient

problem = dc.problem.logistic_from_arrays(X, y, l2=0.01)
if __name__ == "__main__":
    cluster = dc.Cluster({"kind": "exponential", "mean_s": 1.0}, dc.Links(latency_s=0.5, jitter="exponential"), speeds=speeds)
    methods = {"DGD": dc.DGD(lr), "ATC": ATC(), "synchronous": (SynchronousATC(), dc.Rounds())}
    runs = dc.compare(problem, graph, methods, cluster=cluster, stop=T, seeds=3)
    print(runs.table(["loss"]), {k: runs[k].metrics["loss"][:, [20, -1]].T for k in methods}), runs.plot("suboptimality").savefig("dgd.png")
