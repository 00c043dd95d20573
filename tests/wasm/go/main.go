// A core module of WASI preview 1. It copies its input, and exits with its argument.
package main

import (
	"fmt"
	"io"
	"os"
	"strconv"
)

func main() {
	input, _ := io.ReadAll(os.Stdin)
	fmt.Println(os.Getenv("GREETING"), string(input))
	status, _ := strconv.Atoi(os.Args[1])
	os.Exit(status)
}
