module module

go 1.27.0
