/** Keeps the HTTP sessions of Spring Session in RushKV. */
@NullMarked
package io.github.rushkv.spring;

import org.jspecify.annotations.NullMarked;
