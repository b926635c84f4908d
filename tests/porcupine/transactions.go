package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"kontiki/tests/porcupine/history"
)

const (
	// The further clients of a database. They only use the banks, and two stay with each member.
	tellerCount = 2 * clusterSize
	// In a history, their keys follow those of the registers.
	bankCount = 2

	transactionRepeated = "transaction repeated"
)

// transact has a member call `Db::transaction`, and returns what the closure has read.
func transact(ctx context.Context, m *member, operation object, withoutDigests bool) (seen string, err error) {
	err = call(ctx, m, 1, "/transaction", object{"operation": operation, "without_digests": withoutDigests}, &seen)
	return seen, err
}

// choosesTransaction selects half of the requests to a database, so that both kinds meet on each key.
func (c *client) choosesTransaction() bool {
	_, isDatabase := c.cluster.system.(*sql)
	return isDatabase && !c.readsStale && !c.retriesWithoutSession && c.rng.IntN(2) == 0
}

func (c *client) runTeller(ctx context.Context) {
	for ctx.Err() == nil {
		bank := c.rng.IntN(bankCount)
		request := c.transfer
		if c.rng.IntN(4) == 0 {
			request = c.audit
		}
		if c.within(ctx, func(ctx context.Context) error { return request(ctx, c.member(0), bank) }) != nil {
			time.Sleep(20 * time.Millisecond)
		}
		time.Sleep(time.Duration(c.rng.IntN(24_000)) * time.Microsecond)
	}
}

func (c *client) audit(ctx context.Context, m *member, bank int) error {
	return c.useBank(ctx, m, history.Operation{Kind: history.Audit, Key: keyCount + bank}, object{"audit": object{"bank": bank}})
}

func (c *client) transfer(ctx context.Context, m *member, bank int) error {
	c.writes++
	name, accounts := fmt.Sprint(c.id, "-", c.writes), c.rng.Perm(history.Accounts)
	payment := history.Payment{From: accounts[0], To: accounts[1], Amount: 1 + c.rng.IntN(history.InitialBalance)}
	return c.useBank(ctx, m,
		history.Operation{Kind: history.Transfer, Key: keyCount + bank, Value: name, Payment: payment},
		object{"transfer": object{"bank": bank, "from": payment.From, "to": payment.To, "amount": payment.Amount, "name": name}})
}

func (c *client) useBank(ctx context.Context, m *member, operation history.Operation, request object) error {
	operation.Node, operation.IsTransaction, operation.Call = m.name(), true, c.cluster.history.Now()
	seen, err := transact(ctx, m, request, c.transfersWithoutDigests)
	c.record(operation, seen, err)
	return err
}

// settleBanks records the final balances on each member, and then which transfers were paid.
func settleBanks(c *cluster) {
	reader := newClient(c, clientCount, mistakes{})
	for _, m := range c.members {
		for bank := range bankCount {
			c.retry("audit a bank on "+m.name(), func(ctx context.Context) error { return reader.audit(ctx, m, bank) })
		}
	}
	c.retry("read the ledger", func(ctx context.Context) error {
		rows, err := query[string](ctx, c.members[0], statement("SELECT name FROM ledger"))
		if err == nil {
			c.history.Settle(slices.Concat(rows...))
		}
		return err
	})
}
