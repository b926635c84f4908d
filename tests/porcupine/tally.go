package main

import (
	"errors"
	"fmt"

	"kontiki/tests/porcupine/history"
)

// tally counts what rounds have covered.
type tally struct {
	rounds, faults, snapshots int
	operations                history.Counts
	// Those under load. A power loss of several members at once counts as one.
	powerLosses int
	// Subsets of the power losses.
	ofAllMembers, inInstallation, inMigration, atCheckpoint int
	// Further power losses, before the clients start.
	inImport int
	// Reads that a leader has served without its followers.
	leaseReads int
	// Further runs of the closures of transactions.
	repetitions int
	// Purged segments that were overwritten, and truncations of removed ones.
	reusedSegments, freeingSteps int
	// The rounds whose segments are large enough to be freed in steps.
	withLargeSegments int
}

func (t *tally) add(other tally) {
	t.rounds += other.rounds
	t.faults += other.faults
	t.snapshots += other.snapshots
	t.operations.Add(other.operations)
	t.powerLosses += other.powerLosses
	t.ofAllMembers += other.ofAllMembers
	t.inInstallation += other.inInstallation
	t.leaseReads += other.leaseReads
	t.repetitions += other.repetitions
	t.reusedSegments += other.reusedSegments
	t.freeingSteps += other.freeingSteps
	t.withLargeSegments += other.withLargeSegments
	t.inImport += other.inImport
	t.inMigration += other.inMigration
	t.atCheckpoint += other.atCheckpoint
}

func (t tally) String() string {
	text := fmt.Sprintf("%d checked operations, %d unknown and %d rejected writes, %d faults, %d power losses (%d of all members), %d installed snapshots, %d reused segments, %d steps of freeing segments",
		t.operations.Answered(), t.operations.UnknownWrites, t.operations.RejectedWrites, t.faults, t.powerLosses, t.ofAllMembers, t.snapshots, t.reusedSegments, t.freeingSteps)
	if counts := t.operations; counts.Transactions > 0 {
		text += fmt.Sprintf(", %d transactions (%d swaps, %d paid and %d declined transfers, %d repetitions)",
			counts.Transactions, counts.SwapsInTransactions, counts.Transfers, counts.DeclinedTransfers, t.repetitions)
	}
	return text
}

func atLeast(minimum, count int, what string) error {
	if count < minimum {
		return fmt.Errorf("too few %s to pass: %d instead of %d", what, count, minimum)
	}
	return nil
}

// checkRound fails a round that has tested too little. The aimed faults check their own counts.
func (t tally) checkRound() error {
	return errors.Join(
		atLeast(500, t.operations.Reads, "reads"),
		atLeast(500, t.operations.Writes, "writes"),
		atLeast(100, t.operations.Swaps, "successful swaps"),
		atLeast(100, t.operations.FailedSwaps, "failed swaps"),
		atLeast(1, t.operations.UnknownWrites, "writes with an unknown outcome"),
		atLeast(1, t.operations.RejectedWrites, "rejected writes"),
		atLeast(len(commonFaults), t.faults, "faults"),
		atLeast(2, t.ofAllMembers, "power losses of all members"),
		atLeast(1, t.snapshots, "installed snapshots"),
		atLeast(1-t.withLargeSegments, t.reusedSegments, "reused segments"),
	)
}

func (t tally) checkTransactions() error {
	return errors.Join(
		atLeast(50, t.operations.SwapsInTransactions, "successful swaps in transactions"),
		atLeast(100, t.operations.Transfers, "paid transfers"),
		atLeast(20, t.operations.DeclinedTransfers, "declined transfers"),
		atLeast(20, t.repetitions, "repetitions of transactions"),
	)
}

// checkCampaign requires a million operations and 200 power losses per hour.
func (t tally) checkCampaign(minutes int) error {
	return errors.Join(
		atLeast(1_000_000*minutes/60, t.operations.Answered(), "operations"),
		atLeast(200*minutes/60, t.powerLosses, "power losses"),
		atLeast(t.withLargeSegments/2, t.freeingSteps, "steps that free a removed segment"),
	)
}
