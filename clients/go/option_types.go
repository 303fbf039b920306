package rushkv

// The type of an option says which calls take it, so that a wrong one does not compile.

// GetOption is an option of [Client.Get].
type GetOption interface {
	option
	forGet()
}

// PutOption is an option of [Client.Put].
type PutOption interface {
	option
	forPut()
}

// AddOption is an option of [Client.Add].
type AddOption interface {
	option
	forAdd()
}

// ScanOption is an option of [Client.Scan].
type ScanOption interface {
	option
	forScan()
}

// WatchOption is an option of [Client.Watch].
type WatchOption interface {
	option
	forWatch()
}

// LockOption is an option of [Client.Lock] and [Client.TryLock].
type LockOption interface {
	option
	forLock()
}

// RangeOption is an option of [Client.Scan] and [OpScan].
type RangeOption interface {
	ScanOption
	forRange()
}

// CreateOption is the result of [IfAbsent], for the writes that can create a key.
type CreateOption interface {
	PutOption
	AddOption
}

// Precondition is an option of all writes: [IfExists] or [IfETag].
type Precondition interface {
	CreateOption
	forWrite()
}

// TTLOption is the result of [WithTTL].
type TTLOption interface {
	GetOption
	PutOption
	AddOption
	LockOption
}

// StaleOption is the result of [WithStale].
type StaleOption interface {
	GetOption
	ScanOption
}

// KeysOnlyOption is the result of [WithKeysOnly].
type KeysOnlyOption interface {
	RangeOption
	WatchOption
}

type option interface {
	unwrap() setting
}

func (s setting) unwrap() setting { return s }

func (setting) forGet()   {}
func (setting) forPut()   {}
func (setting) forAdd()   {}
func (setting) forScan()  {}
func (setting) forWatch() {}
func (setting) forLock()  {}
func (setting) forRange() {}
func (setting) forWrite() {}
