package history

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

var (
	ErrNotLinearizable = errors.New("the history is not linearizable")
	ErrUndecided       = errors.New("the checker has timed out")
)

// register is the sequential specification of one key. The operation is its own input and output.
var register = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, input, _ any) (bool, any) {
		operation := input.(Operation)
		isWritten := operation.Kind == Write || operation.Kind == CompareAndSwap && state == operation.Expect
		next := state
		if isWritten {
			next = operation.Value
		}
		if operation.Outcome == Unknown {
			return isWritten, next // see byKey
		}
		return state == operation.Seen, next
	},
	DescribeOperation: func(input, _ any) string {
		operation := input.(Operation)
		arguments, result := operation.Value, fmt.Sprintf("%q", operation.Seen)
		if operation.Kind == CompareAndSwap {
			arguments = fmt.Sprintf("%s, %s", operation.Expect, operation.Value)
		}
		if operation.Outcome == Unknown {
			result = "unknown"
		}
		return fmt.Sprintf("key %d: %s(%s) at %s -> %s", operation.Key, operation.Kind, arguments, operation.Node, result)
	},
}

func modelOf(key []porcupine.Operation) porcupine.Model {
	if key[0].Input.(Operation).isOnBank() {
		return bank
	}
	return register
}

// Check returns nil if Porcupine finds a linearization of each key within the time limit.
// Otherwise, it writes Porcupine's visualization of one failed key to the file `picture`. A key with a
// violation takes precedence over an undecided one.
func (h *History) Check(limit time.Duration, picture string) error {
	keys := h.byKey()
	fail := func(key int, verdict error) error {
		return errors.Join(fmt.Errorf("key %d: %w", key, verdict), h.visualize(keys[key], limit, picture))
	}
	var undecided []int
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		switch porcupine.CheckOperationsTimeout(modelOf(keys[key]), keys[key], limit) {
		case porcupine.Ok:
		case porcupine.Illegal:
			return fail(key, ErrNotLinearizable)
		default:
			undecided = append(undecided, key)
		}
	}
	if len(undecided) > 0 {
		return fail(undecided[0], ErrUndecided)
	}
	return nil
}

// byKey returns the operations that a linearization must contain.
//
// An unknown write is among them if any client has seen its value, and then it must succeed. The
// others are assumed to have had no effect. That only removes choices, so it cannot hide a violation.
// It causes no false alarm either, because every operation reveals the value that it has replaced.
// For an unknown transfer, see Settle.
func (h *History) byKey() map[int][]porcupine.Operation {
	isSeen := map[string]bool{}
	var end time.Duration
	var nextLane int
	for _, operation := range h.operations {
		if operation.Outcome == Answered {
			isSeen[operation.Seen] = true
		}
		end, nextLane = max(end, operation.Return+1), max(nextLane, operation.Client+1)
	}
	keys, openEnded := map[int][]porcupine.Operation{}, map[int]int{}
	for _, operation := range h.operations {
		if operation.isOnBank() && !h.isSettled {
			continue
		}
		lane, returned := operation.Client, operation.Return
		if operation.Outcome != Answered {
			hasEffect := operation.Kind != Read && isSeen[operation.Value]
			if operation.isOnBank() {
				hasEffect = h.isPaid(operation)
			}
			if operation.Outcome == Rejected || !hasEffect {
				continue
			}
			lane, returned = nextLane+openEnded[operation.Key], end
			openEnded[operation.Key]++
		}
		keys[operation.Key] = append(keys[operation.Key], porcupine.Operation{
			ClientId: lane, Input: operation, Call: int64(operation.Call), Return: int64(returned),
		})
	}
	return keys
}

func (h *History) visualize(operations []porcupine.Operation, limit time.Duration, picture string) error {
	_, info := porcupine.CheckOperationsVerbose(modelOf(operations), operations, limit)
	var annotations []porcupine.Annotation
	for _, event := range h.events {
		annotations = append(annotations, porcupine.Annotation{Tag: "Driver", Start: int64(event.at), Description: event.text})
	}
	info.AddAnnotations(annotations)
	return porcupine.VisualizePath(modelOf(operations), info, picture)
}
