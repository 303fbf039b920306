module rushkv-example

go 1.19
