// Command porcupine records histories of real clusters under faults, and has Porcupine check them.
// The script `run` builds it and supplies the programs.
package main

import (
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"time"

	"kontiki/tests/porcupine/machine"
)

var (
	serverProgram = flag.String("kontiki", "", "the `binary` of the server")
	nodeProgram   = flag.String("node", "", "the `binary` that is built from the directory node")
	preload       = flag.String("preload", "", "the `library` that is built from preload/syncs.c")
	out           = flag.String("out", "", "the `directory` for disk images, and for the files of failed rounds")

	minutes = flag.Uint("minutes", 0, "repeat the rounds for this long, instead of running each once")
	only    = flag.String("only", "", "run only the rounds and controls whose name matches this `regexp`")
	seed    = flag.Uint64("seed", 0, "the seed of the first round, which selects faults but not their timing (default random)")
	keep    = flag.Bool("keep", false, "also keep the files of the rounds and controls that pass")
)

const usage = "usage: tests/porcupine/run KONTIKI [--minutes N] [--only REGEXP] [--seed N] [--keep]"

func main() {
	flag.Usage = func() { fmt.Fprintln(os.Stderr, usage) }
	flag.Parse()
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "FAILED:", err)
		os.Exit(1)
	}
}

func run() error {
	if flag.NArg() > 0 || slices.Contains([]string{*serverProgram, *nodeProgram, *preload, *out}, "") {
		return errors.New(usage)
	}
	real, planted, err := selectRounds()
	if err != nil {
		return err
	}
	if err := machine.EnterSandbox(); err != nil {
		return err
	}
	if *seed == 0 {
		*seed = rand.Uint64N(1e12)
	}
	var failures int
	for _, r := range planted {
		if _, isPassed := play(r); !isPassed {
			failures++
		}
	}
	var total tally
	end := time.Now().Add(time.Duration(*minutes) * time.Minute)
	for i := 0; i < len(real) || len(real) > 0 && time.Now().Before(end); i++ {
		covered, isPassed := play(real[i%len(real)])
		total.add(covered)
		if !isPassed {
			failures++
		}
	}
	fmt.Printf("\ncontrols: %d; rounds: %d; failures: %d\n", len(planted), total.rounds, failures)
	if total.rounds > 0 {
		fmt.Println(total)
		fmt.Printf("%d of these power losses were in a migration, %d at a checkpoint and %d in a snapshot's installation; %d more preceded the end of an import\n",
			total.inMigration, total.atCheckpoint, total.inInstallation, total.inImport)
	}
	if failures > 0 {
		return errors.New("not every round and control has passed")
	}
	return total.checkCampaign(int(*minutes))
}

// selectRounds returns the real rounds and the controls that match --only.
func selectRounds() (real, planted []round, err error) {
	plain, leased := library{*nodeProgram, false, smallSegmentBytes}, library{*nodeProgram, true, largeSegmentBytes}
	real = []round{
		{name: "typed", newSystem: func() system { return typed{seeded: seeded{plain}} }},
		{name: "sql", newSystem: func() system { return newSQL(plain) }},
		{name: "host", newSystem: func() system { return host{library: plain} }},
		{name: "server", newSystem: func() system { return server{*serverProgram} }},
	}
	for _, r := range real {
		for _, c := range controls {
			planted = append(planted, round{name: "control-" + r.name + "-" + c.name, newSystem: r.newSystem, control: &c})
		}
	}
	planted = append(planted, round{name: "control-typed-" + repairControl.name, newSystem: real[0].newSystem, control: &repairControl})
	for _, c := range transactionControls {
		planted = append(planted, round{name: "control-sql-" + c.name, newSystem: real[1].newSystem, control: &c})
	}
	real = append(real,
		round{name: "typed-leases", hasLeases: true, hasLargeSegments: true, newSystem: func() system { return typed{seeded: seeded{leased}} }},
		round{name: "host-leases", hasLeases: true, hasLargeSegments: true, newSystem: func() system { return host{library: leased} }},
	)
	pattern, err := regexp.Compile(*only)
	if err != nil {
		return nil, nil, fmt.Errorf("--only: %w", err)
	}
	isExcluded := func(r round) bool { return !pattern.MatchString(r.name) }
	real, planted = slices.DeleteFunc(real, isExcluded), slices.DeleteFunc(planted, isExcluded)
	if len(real)+len(planted) == 0 {
		return nil, nil, errors.New("--only matches nothing; try typed, sql, host, server, leases or control")
	}
	return real, planted, nil
}

// play runs a round with the next seed, and prints its result. A failure keeps its files.
func play(r round) (covered tally, isPassed bool) {
	fmt.Printf("%s, seed %d: ", r.name, *seed)
	start := time.Now()
	result, err := r.run(*out, *preload, *seed)
	*seed++
	if err != nil {
		fmt.Printf("FAILED\n%v\n", err)
		return tally{}, false
	}
	summary, err := result.tally.String(), errors.Join(result.verdict, result.problem)
	if r.control != nil {
		summary, err = r.control.check(result)
	}
	if err != nil {
		fmt.Printf("FAILED\n%v\nsee %s\n", errors.Join(err, result.history.Save(filepath.Join(result.dir, "history.jsonl"))), result.dir)
		return result.tally, false
	}
	fmt.Printf("%s (%.0f s)\n", summary, time.Since(start).Seconds())
	if *keep {
		fmt.Println("kept in", result.dir)
		err = result.history.Save(filepath.Join(result.dir, "history.jsonl"))
	} else {
		err = os.RemoveAll(result.dir)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
	}
	return result.tally, true
}
