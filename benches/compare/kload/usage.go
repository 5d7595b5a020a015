package main

import (
	"fmt"
	"os"
	"strings"
)

// The unit of CPU time in /proc is fixed.
const tickMicros = 10_000

// usage is the CPU time and the resident memory of all brokers together.
type usage struct{ micros, mib float64 }

func usageOf(pids string) (total usage, err error) {
	if pids == "" {
		return total, nil
	}
	for pid := range strings.SplitSeq(pids, ",") {
		path := "/proc/" + pid + "/stat"
		stat, err := os.ReadFile(path)
		if err != nil {
			return total, fmt.Errorf("a broker is not running: %w", err)
		}
		// The program's name, in parentheses, may have spaces.
		fields := strings.Fields(string(stat[strings.LastIndex(string(stat), ")")+1:]))
		var user, system, pages float64
		if _, err := fmt.Sscan(fields[11]+" "+fields[12]+" "+fields[21], &user, &system, &pages); err != nil {
			return total, fmt.Errorf("%s: %w", path, err)
		}
		total.micros += (user + system) * tickMicros
		total.mib += pages * float64(os.Getpagesize()) / (1 << 20)
	}
	return total, nil
}
