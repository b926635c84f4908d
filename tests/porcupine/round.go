package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"kontiki/tests/porcupine/history"
)

// checkLimit is Porcupine's time limit for one key.
const checkLimit = time.Minute

// round runs clients against a new cluster, injects faults, and checks the history.
type round struct {
	name      string
	newSystem func() system
	control   *control // nil for a real run
}

// outcome is the result of a round. Its files are in `dir`.
type outcome struct {
	tally
	dir     string
	verdict error // Porcupine's
	problem error // anything else, such as a node that exited or a cluster that did not recover
}

func (r round) run(out string, seed uint64) (result outcome) {
	dir := filepath.Join(out, fmt.Sprint(r.name, "-", seed))
	if err := errors.Join(os.RemoveAll(dir), os.MkdirAll(dir, 0o755)); err != nil {
		return outcome{problem: err}
	}
	c := &cluster{system: r.newSystem(), history: history.New(), dir: dir, rng: rand.New(rand.NewPCG(seed, 0))}
	problem := attempt(func() { r.drive(c) })
	result = outcome{tally: c.tally, dir: dir, problem: errors.Join(problem, c.close())}
	result.verdict = c.history.Check(checkLimit, filepath.Join(dir, "porcupine.html"))
	result.rounds, result.operations = 1, c.history.Counts()
	for _, m := range c.all {
		result.snapshots += logMarks{m: 0}.count(snapshotInstalled)
	}
	if result.problem == nil && r.control == nil {
		result.problem = result.checkRound()
	}
	if result.problem != nil || result.verdict != nil {
		result.problem = errors.Join(result.problem, c.history.Save(dir))
	}
	return result
}

func (r round) drive(c *cluster) {
	faults, planted := commonFaults, mistakes{}
	database, isDatabase := c.system.(*sql)
	if r.control != nil {
		faults, planted, c.environment = r.control.faults, r.control.mistakes, r.control.environment
	} else if isDatabase {
		faults = slices.Concat(faults, database.faults())
	}

	c.isNew = true
	for range clusterSize {
		c.setMembers(append(c.members, c.newMember(nil)))
	}
	c.startAll()
	if r.control == nil {
		if cuts := cutBootstrap(c); isDatabase {
			c.tally.inImport = cuts
		}
	}
	c.system.bootstrap(c)
	c.awaitHealthy()
	c.isNew = false

	withClients(c, planted, func() {
		for _, i := range c.rng.Perm(len(faults)) {
			c.wait(300, 1500)
			c.abortIfReported()
			c.note("fault: %s", faults[i].name)
			faults[i].inject(c)
			c.tally.faults++
		}
		c.awaitHealthy()
		c.wait(300, 600)
	})
	readEverything(c)
	if isDatabase {
		database.audit(c)
	}
	c.abortIfReported()
}

func withClients(c *cluster, planted mistakes, during func()) {
	ctx, stop := context.WithCancel(context.Background())
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()
	for id := range clientCount {
		client := newClient(c, id, planted)
		running.Go(func() { client.run(ctx) })
	}
	during()
}

// readEverything records the final value of each key on each member.
func readEverything(c *cluster) {
	reader := newClient(c, clientCount, mistakes{})
	for _, m := range c.members {
		for key := range keyCount {
			c.retry("read from "+m.name(), func(ctx context.Context) error { return reader.read(ctx, m, key) })
		}
	}
}
