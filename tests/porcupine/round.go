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
	name                        string
	newSystem                   func() system
	hasLeases, hasLargeSegments bool
	control                     *control // nil for a real run
}

// outcome is the result of a round. Its files are in `dir`.
type outcome struct {
	tally
	dir     string
	history *history.History
	verdict error // Porcupine's
	problem error // anything else, such as a node that exited or a cluster that did not recover
}

func (r round) run(out, preload string, seed uint64) (outcome, error) {
	if err := os.MkdirAll(out, 0o755); err != nil {
		return outcome{}, err
	}
	dir, err := os.MkdirTemp(out, fmt.Sprint(r.name, "-", seed, "-"))
	if err != nil {
		return outcome{}, err
	}
	c := &cluster{system: r.newSystem(), history: history.New(), dir: dir, rng: rand.New(rand.NewPCG(seed, 0))}
	c.environment = []string{"LD_PRELOAD=" + preload}
	if c.events, err = os.Create(filepath.Join(dir, "faults.log")); err != nil {
		return outcome{}, err
	}
	problem := attempt(func() { r.drive(c) })
	result := outcome{tally: c.tally, dir: dir, history: c.history, problem: errors.Join(problem, c.close(), checkLogs(c.all))}
	result.verdict = c.history.Check(checkLimit, filepath.Join(dir, "porcupine.html"))
	result.rounds, result.operations = 1, c.history.Counts()
	for _, m := range c.all {
		result.snapshots += logMarks{m: 0}.count(snapshotInstalled)
		result.reusedSegments += logMarks{m: 0}.count(segmentReused)
		result.freeingSteps += logMarks{m: 0}.count(segmentShortened)
		result.repetitions += logMarks{m: 0}.count(transactionRepeated)
	}
	if r.hasLargeSegments {
		result.withLargeSegments = 1
	}
	if result.problem == nil && r.control == nil {
		result.problem = result.checkRound()
		if _, isDatabase := c.system.(*sql); isDatabase {
			result.problem = errors.Join(result.problem, result.checkTransactions())
		}
	}
	return result, nil
}

func (r round) drive(c *cluster) {
	faults, planted := commonFaults, mistakes{}
	database, isDatabase := c.system.(*sql)
	switch {
	case r.control != nil:
		faults, planted = []fault{r.control.fault}, r.control.mistakes
		c.environment = append(c.environment, "SYNC_BUG="+r.control.syncBug)
	case isDatabase:
		faults = slices.Concat(faults, database.faults())
	case r.hasLeases:
		faults = slices.Concat(faults, []fault{leaseFault})
	}

	c.isNew = true
	for range clusterSize {
		c.setMembers(append(c.members, c.newMember(nil)))
	}
	c.startAll()
	if r.control == nil {
		if cuts := cutBootstrap(c); isDatabase {
			c.tally.inImport = cuts
			must(atLeast(1, cuts, "power losses before the end of the import"))
		}
	}
	c.system.bootstrap(c)
	c.awaitHealthy()
	c.isNew = false

	withClients(c, planted, func() {
		for _, i := range c.rng.Perm(len(faults)) {
			c.setSlowDisks(r.control == nil && c.rng.IntN(3) == 0)
			c.wait(300, 1500)
			c.abortIfReported()
			c.note("fault: %s", faults[i].name)
			faults[i].inject(c)
			c.tally.faults++
		}
		c.setSlowDisks(false)
		c.awaitHealthy()
		c.wait(300, 600)
	})
	readEverything(c)
	if isDatabase {
		settleBanks(c)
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
	if _, isDatabase := c.system.(*sql); isDatabase {
		for id := range tellerCount {
			teller := newClient(c, clientCount+1+id, planted)
			running.Go(func() { teller.runTeller(ctx) })
		}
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
