// Package history records operations on registers and banks, and has Porcupine check them.
package history

import (
	"encoding/json"
	"os"
	"sync"
	"time"
)

// Kind is the type of an operation. Each returns the value that its register or bank had before.
type Kind string

const (
	Read           Kind = "read"
	Write          Kind = "write"
	CompareAndSwap Kind = "cas"
	Audit          Kind = "audit"
	Transfer       Kind = "transfer"
)

// Outcome is what a client has learned about its operation.
type Outcome string

const (
	// Answered operations took effect between their call and their return.
	Answered Outcome = "answered"
	// Rejected operations never take effect.
	Rejected Outcome = "rejected"
	// Unknown operations may take effect at any time after their call.
	Unknown Outcome = "unknown"
)

// Operation is one request with its result. A register is initially empty, and no two operations
// have the same Value.
type Operation struct {
	Client  int           `json:"client"`
	Node    string        `json:"node"`
	Kind    Kind          `json:"kind"`
	Key     int           `json:"key"`
	Expect  string        `json:"expect,omitempty"`
	Value   string        `json:"value,omitempty"`
	Call    time.Duration `json:"call"`
	Return  time.Duration `json:"return"`
	Outcome Outcome       `json:"outcome"`
	Seen    string        `json:"seen"`
	Error   string        `json:"error,omitempty"`

	Payment       Payment `json:"payment,omitzero"`
	IsTransaction bool    `json:"is_transaction,omitempty"`
}

// event is a step of the driver, such as a fault. It does not affect the verdict.
type event struct {
	at   time.Duration
	text string
}

// History is safe for concurrent recording. Its other methods need the recording to have ended.
type History struct {
	start      time.Time
	mutex      sync.Mutex
	operations []Operation
	events     []event
	paid       []string
	isSettled  bool
}

func New() *History { return &History{start: time.Now()} }

// Now reads the monotonic clock of the history.
func (h *History) Now() time.Duration { return time.Since(h.start) }

func (h *History) Record(operation Operation) {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	h.operations = append(h.operations, operation)
}

func (h *History) Note(text string) {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	h.events = append(h.events, event{h.Now(), text})
}

// Counts has the number of operations of each sort. Only the last two include unanswered ones.
type Counts struct {
	Reads, Writes, Swaps, FailedSwaps int
	Transfers, DeclinedTransfers      int
	// Subsets of the above.
	Transactions, SwapsInTransactions int
	UnknownWrites, RejectedWrites     int
}

// Answered is the number of responses that Porcupine has to explain.
func (c Counts) Answered() int {
	return c.Reads + c.Writes + c.Swaps + c.FailedSwaps + c.Transfers + c.DeclinedTransfers
}

func (c *Counts) Add(other Counts) {
	c.Reads += other.Reads
	c.Writes += other.Writes
	c.Swaps += other.Swaps
	c.FailedSwaps += other.FailedSwaps
	c.Transfers += other.Transfers
	c.DeclinedTransfers += other.DeclinedTransfers
	c.Transactions += other.Transactions
	c.SwapsInTransactions += other.SwapsInTransactions
	c.UnknownWrites += other.UnknownWrites
	c.RejectedWrites += other.RejectedWrites
}

func (h *History) Counts() (counts Counts) {
	for _, operation := range h.operations {
		if operation.IsTransaction && operation.Outcome == Answered {
			counts.Transactions++
		}
		switch {
		case operation.Kind == Read || operation.Kind == Audit:
			if operation.Outcome == Answered {
				counts.Reads++
			}
		case operation.Outcome == Unknown:
			counts.UnknownWrites++
		case operation.Outcome == Rejected:
			counts.RejectedWrites++
		case operation.Kind == Write:
			counts.Writes++
		case operation.Kind == Transfer && operation.hasSeenFunds():
			counts.Transfers++
		case operation.Kind == Transfer:
			counts.DeclinedTransfers++
		case operation.Seen == operation.Expect:
			counts.Swaps++
			if operation.IsTransaction {
				counts.SwapsInTransactions++
			}
		default:
			counts.FailedSwaps++
		}
	}
	return counts
}

// Save writes one operation per line, as JSON. Times are in nanoseconds since the start.
func (h *History) Save(path string) error {
	var text []byte
	for _, operation := range h.operations {
		line, err := json.Marshal(operation)
		if err != nil {
			return err
		}
		text = append(append(text, line...), '\n')
	}
	return os.WriteFile(path, text, 0o644)
}
