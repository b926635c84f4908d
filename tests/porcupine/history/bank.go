package history

import (
	"fmt"
	"slices"

	"github.com/anishathalye/porcupine"
)

// A bank has this many accounts, and each starts with this balance.
const (
	Accounts       = 3
	InitialBalance = 1000
)

// Payment is the request of a transfer. It is declined if the account From lacks the amount.
type Payment struct {
	From   int `json:"from"`
	To     int `json:"to"`
	Amount int `json:"amount"`
}

type balances [Accounts]int

func (b balances) String() string { return fmt.Sprint(b[0], b[1], b[2]) }

// bank is the sequential specification of one bank. Each operation sees all of its balances.
var bank = porcupine.Model{
	Init: func() any { return balances{InitialBalance, InitialBalance, InitialBalance} },
	Step: func(state, input, _ any) (bool, any) {
		operation, before := input.(Operation), state.(balances)
		payment, after := operation.Payment, before
		isPaid := operation.Kind == Transfer && before[payment.From] >= payment.Amount
		if isPaid {
			after[payment.From] -= payment.Amount
			after[payment.To] += payment.Amount
		}
		if operation.Outcome == Unknown {
			return isPaid, after // see Settle
		}
		return before.String() == operation.Seen, after
	},
	DescribeOperation: func(input, _ any) string {
		operation := input.(Operation)
		return fmt.Sprintf("key %d: %s(%+v) at %s -> %s %s",
			operation.Key, operation.Kind, operation.Payment, operation.Node, operation.Outcome, operation.Seen)
	},
}

func (o Operation) isOnBank() bool { return o.Kind == Transfer || o.Kind == Audit }

func (o Operation) hasSeenFunds() bool {
	var seen balances
	_, err := fmt.Sscan(o.Seen, &seen[0], &seen[1], &seen[2])
	return err == nil && seen[o.Payment.From] >= o.Payment.Amount
}

// Settle takes the Value of each transfer that has been paid, as read after the last operation. Balances
// do not reveal which of the unknown transfers those are, so banks are only checked after this call.
func (h *History) Settle(paid []string) {
	h.paid = slices.Sorted(slices.Values(paid))
	h.isSettled = true
}

func (h *History) isPaid(transfer Operation) bool {
	_, isFound := slices.BinarySearch(h.paid, transfer.Value)
	return isFound
}
